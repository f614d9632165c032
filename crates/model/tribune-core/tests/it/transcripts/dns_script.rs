//! The steps of DNS transcripts.
//!
//! `register node=n addr=a [lan_ipv4=…] [lan_ipv6=…] [wan=…] [wan_ipv4=…] [wan_ipv6=…] [meta=k:v,…] [service=s
//! instance=i at=address port=p tags=a,b weights=passing/warning native lan_ipv4_of_service=… lan_ipv6_of_service=…
//! wan_of_service=… wan_port=… wan_ipv6_of_service=…] [check=status]`, `zone key=value…`, `query name=q
//! [template=regexp] service=s [ttl=seconds] [near=node] [tags=a,!b] [passing] [elsewhere=dc,…] [nearest=n]`, `place
//! node=n at=seconds`, `found dc name type [query=q]` (the answer from what the slice of `dc`, which is this state,
//! holds for the question), `ask name type [edns=bytes] [tcp] [salt=n] [fit=records] [counts]`, and `supply host
//! [=alias…] address…` before an `ask` whose answer leads outside. `fit` stands in for the encoder: it is the number of
//! records that a message holds. `parents name type` lists the response codes for a name and all names above it.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::Duration;

use tribune_core::coordinate::{Coordinate, NodeCoordinate};
use tribune_core::dns::{
    AnswerDraft, AnswerLayout, DnsClientLimits, DnsQuestion, DnsRecord, DnsResolution, DnsTransport, DomainName,
    RecordData, RecordOwner, RecordType, RemoteDnsTarget, Zone, draft_from_slice, needed_topic, resolve_question,
};
use tribune_core::prepared_query::{PreparedQueryDefinition, QueryTemplateSpec, ServiceQuery};
use tribune_core::{
    Authority, Check, CheckId, Command, DatacenterName, Index, InstanceId, Node, NodeName, Registration,
    ServiceAddress, ServiceInstance, ServiceName, ServiceWeights, State,
};

use crate::transcripts::transcript::{Script, WELL_FORMED, status, word};

pub(crate) struct DnsScript {
    state: State,
    next: u64,
    zone: Zone,
    outside: Vec<DnsRecord>,
}

impl Default for DnsScript {
    fn default() -> Self {
        let domain = DomainName::parse("consul").expect(WELL_FORMED);
        let zone = Zone::new(domain, DatacenterName::new("dc1").expect(WELL_FORMED));
        Self { state: State::default(), next: 0, zone, outside: Vec::new() }
    }
}

impl Script for DnsScript {
    fn step(&mut self, words: &str) -> String {
        let (verb, rest) = words.split_once(' ').unwrap_or((words, ""));
        match verb {
            "register" => {
                self.next += 1;
                self.state.apply(Index(self.next), &register(rest));
                String::new()
            }
            "query" => {
                self.next += 1;
                self.state.apply(Index(self.next), &query(rest));
                String::new()
            }
            "place" => {
                self.next += 1;
                self.state.apply(Index(self.next), &coordinate_command(rest));
                String::new()
            }
            "zone" => {
                rest.split(' ').for_each(|setting| self.set(setting));
                String::new()
            }
            "supply" => {
                self.outside = supply(rest);
                String::new()
            }
            "ask" => self.ask(rest),
            "parents" => self.parents(rest),
            "found" => self.found(rest),
            other => panic!("no such step: {other}"),
        }
    }
}

impl DnsScript {
    fn set(&mut self, setting: &str) {
        let (key, value) = setting.split_once('=').expect(WELL_FORMED);
        let zone = &mut self.zone;
        match key {
            "only_passing" => zone.only_passing = value == "true",
            "node_ttl" => zone.node_ttl = number(value),
            "service_ttl" => {
                let pairs = value.split(',').map(|pair| pair.split_once(':').expect(WELL_FORMED));
                zone.service_ttl = pairs.map(|(name, ttl)| (name, number(ttl))).collect();
            }
            "enable_truncate" => zone.enable_truncate = value == "true",
            "udp_answer_limit" => zone.udp_answer_limit = (value != "default").then(|| number(value)),
            "a_record_limit" => zone.a_record_limit = number(value),
            "meta" => zone.additional_node_meta_txt = value == "true",
            "wan" => zone.prefers_wan = value == "true",
            "min_ttl" => zone.soa.min_ttl = number(value),
            "alt_domain" => zone.alt_domain = DomainName::parse(value),
            "dc" => zone.datacenter = DatacenterName::new(value).expect(WELL_FORMED),
            other => panic!("no such setting: {other}"),
        }
    }

    fn ask(&self, words: &str) -> String {
        let mut parts = words.split(' ');
        let name = DomainName::parse(parts.next().expect(WELL_FORMED)).expect(WELL_FORMED);
        let kind = record_type(parts.next().expect(WELL_FORMED));
        let question = DnsQuestion { name, record_type: kind };
        let authority = Authority::unrestricted();
        match resolve_question(&question, self.state.view(&authority), &self.zone) {
            DnsResolution::Answer(mut draft) => {
                for host in draft.external_names() {
                    if self.outside.first().is_some_and(|first| first.owner == RecordOwner::Name(host.clone())) {
                        draft.add_external_records(&host, &self.outside);
                    }
                }
                self.render(&question, &draft, words)
            }
            DnsResolution::UnknownAddress(draft) => {
                format!("recursors, else {}", self.render(&question, &draft, words))
            }
            DnsResolution::OutsideZone => "recursors, else REFUSED".to_owned(),
            DnsResolution::NotImplemented => "NOTIMP".to_owned(),
            DnsResolution::AskRemote { target: RemoteDnsTarget::Datacenter { datacenter, subject }, .. } => {
                format!("ask {datacenter} for {subject:?}")
            }
            DnsResolution::AskRemote { target: RemoteDnsTarget::Search(search), .. } => format!("{search:?}"),
        }
    }

    /// Answers from a slice of another datacenter, which the local state stands in for.
    fn found(&self, words: &str) -> String {
        let mut parts = words.split(' ');
        let datacenter = DatacenterName::new(parts.next().expect(WELL_FORMED)).expect(WELL_FORMED);
        let name = DomainName::parse(parts.next().expect(WELL_FORMED)).expect(WELL_FORMED);
        let question = DnsQuestion { name, record_type: record_type(parts.next().expect(WELL_FORMED)) };
        let zone = Zone { datacenter, ..self.zone.clone() };
        let find = |name| self.state.find_prepared_query(name).expect(WELL_FORMED).expect(WELL_FORMED).value;
        let query = word(words, "query").map(find);
        let records = match &query {
            Some(query) => {
                self.state.view(&Authority::Unrestricted).prepared_query_slice(&query.service, &Default::default())
            }
            None => {
                self.state.view(&Authority::Unrestricted).slice(&needed_topic(&question, &zone).expect(WELL_FORMED))
            }
        };
        let slice = State::from_records(records).expect(WELL_FORMED);
        let authority = Authority::unrestricted();
        let draft = draft_from_slice(&question, query.as_ref(), slice.view(&authority), &zone, [127, 0, 0, 1].into());
        self.render(&question, &draft.expect(WELL_FORMED), words)
    }

    /// Asks like a resolver that minimizes its queries (RFC 9156), and merges equal outcomes in a row.
    fn parents(&self, words: &str) -> String {
        let starts = std::iter::once(0).chain(words.match_indices('.').map(|(at, _)| at + 1));
        let first_line = |start: usize| self.ask(&words[start..]).lines().next().expect(WELL_FORMED).to_owned();
        let mut outcomes: Vec<String> = starts.map(first_line).collect();
        outcomes.dedup();
        outcomes.join("\n")
    }

    fn render(&self, question: &DnsQuestion, draft: &AnswerDraft, words: &str) -> String {
        let flag = |name: &str| words.split(' ').any(|word| word == name);
        let client = DnsClientLimits {
            transport: if flag("tcp") { DnsTransport::Tcp } else { DnsTransport::Udp },
            offered_bytes: word(words, "edns").map_or(0, number),
            is_trusted: true,
        };
        let fitting = word(words, "fit").map_or(usize::MAX, number);
        let (layout, records) = AnswerLayout::of(draft);
        let selected = layout.select(client, &self.zone, word(words, "salt").map_or(0, number), &|_| fitting);

        let mut text = format!("{:?}", draft.code).to_uppercase();
        if selected.is_truncated {
            text.push_str(" tc");
        }
        let (answer, rest) = selected.positions.split_at(selected.answer_end);
        let (authority, additional) = rest.split_at(selected.authority_end - selected.answer_end);
        if flag("counts") {
            let dropped = selected.dropped;
            return format!("{text}, {} answers, {} additional, {dropped} left out", answer.len(), additional.len());
        }

        for (section, positions) in [("answer", answer), ("authority", authority), ("additional", additional)] {
            for position in positions {
                write!(text, "\n{section:10} {}", format_record(records[*position], question)).expect(WELL_FORMED);
            }
        }
        for unusable in &draft.unusable {
            let instance = unusable.instance.as_ref().map_or("", InstanceId::as_str);
            let value = unusable.address.as_deref().unwrap_or("its node's name");
            write!(text, "\nunusable   {}/{instance}: {value}", unusable.node).expect(WELL_FORMED);
        }
        text
    }
}

fn format_record(record: &DnsRecord, question: &DnsQuestion) -> String {
    let owner = match &record.owner {
        RecordOwner::Question => &question.name,
        RecordOwner::Name(name) => name,
    };
    let data = match &record.data {
        RecordData::A(ip) => format!("A {ip}"),
        RecordData::Aaaa(ip) => format!("AAAA {ip}"),
        RecordData::Cname(name) => format!("CNAME {name}"),
        RecordData::Ns(name) => format!("NS {name}"),
        RecordData::Ptr(name) => format!("PTR {name}"),
        RecordData::Srv { priority, weight, port, target } => format!("SRV {priority} {weight} {port} {target}"),
        RecordData::Txt(text) => format!("TXT {text:?}"),
        RecordData::Soa(soa) => {
            format!("SOA {} {} {} {} {} {}", soa.primary, soa.mailbox, soa.refresh, soa.retry, soa.expire, soa.minimum)
        }
    };
    format!("{owner} {} {data}", record.ttl)
}

fn number<N: std::str::FromStr>(text: &str) -> N {
    text.parse().ok().expect(WELL_FORMED)
}

fn query(words: &str) -> Command {
    let text = |key| word(words, key).unwrap_or_default();
    let service = ServiceQuery {
        service: text("service").to_owned(),
        near: text("near").to_owned(),
        tags: word(words, "tags").map(|tags| tags.split(',').map(str::to_owned).collect()).unwrap_or_default(),
        datacenters: word(words, "elsewhere")
            .map(|names| names.split(',').map(str::to_owned).collect())
            .unwrap_or_default(),
        nearest_n: word(words, "nearest").map_or(0, number),
        only_passing: words.split(' ').any(|word| word == "passing"),
        ..ServiceQuery::default()
    };

    let template = word(words, "template");
    let query = PreparedQueryDefinition {
        id: format!("id-of-{}", text("name")).into(),
        name: text("name").into(),
        template: template
            .map(|regexp| QueryTemplateSpec { regexp: regexp.to_owned(), ..QueryTemplateSpec::default() }),
        service,
        dns_ttl: text("ttl").into(),
        dns_ttl_span: Duration::from_secs(word(words, "ttl").map_or(0, number)),
        ..PreparedQueryDefinition::default()
    };
    Command::PutQuery { query: Box::new(query), is_new: true }
}

fn coordinate_command(words: &str) -> Command {
    let node = NodeName::new(word(words, "node").expect(WELL_FORMED)).expect(WELL_FORMED);
    let mut coordinate = Coordinate::unknown();
    coordinate.vec[0] = word(words, "at").expect(WELL_FORMED).parse().expect(WELL_FORMED);
    Command::PutCoordinates(vec![NodeCoordinate { node, coordinate }])
}

fn supply(words: &str) -> Vec<DnsRecord> {
    let mut words = words.split(' ');
    let mut host = DomainName::parse(words.next().expect(WELL_FORMED)).expect(WELL_FORMED);
    let mut records = Vec::new();
    for word in words {
        let owner = RecordOwner::Name(host.clone());
        let data = match word.strip_prefix('=') {
            Some(alias) => {
                host = DomainName::parse(alias).expect(WELL_FORMED);
                RecordData::Cname(host.clone())
            }
            None => match word.parse().expect(WELL_FORMED) {
                IpAddr::V4(ip) => RecordData::A(ip),
                IpAddr::V6(ip) => RecordData::Aaaa(ip),
            },
        };
        records.push(DnsRecord { owner, ttl: 99, data });
    }
    records
}

fn register(words: &str) -> Command {
    let node = Node {
        locality: None,
        name: NodeName::new(word(words, "node").expect(WELL_FORMED)).expect(WELL_FORMED),
        id: word(words, "id").unwrap_or_default().into(),
        address: word(words, "addr").unwrap_or("10.0.0.1").into(),
        tagged_addresses: ["lan_ipv4", "lan_ipv6", "wan", "wan_ipv4", "wan_ipv6"]
            .into_iter()
            .filter_map(|tag| Some((tag.into(), word(words, tag)?.into())))
            .collect(),
        meta: word(words, "meta")
            .into_iter()
            .flat_map(|pairs| pairs.split(','))
            .map(|pair| pair.split_once(':').expect(WELL_FORMED))
            .map(|(key, value)| (key.into(), value.into()))
            .collect(),
    };

    let service = word(words, "service").map(|name| service(words, name));
    let service_id = service.as_ref().map(|service| service.id.clone());
    let id = CheckId::new(service_id.as_ref().map_or("node", InstanceId::as_str)).expect(WELL_FORMED);
    let check = word(words, "check").map(|level| Check { service_id, ..Check::new(id, "check", status(level)) });
    let checks = check.into_iter().collect();
    Command::from(Registration { service, checks, ..Registration::new(node) })
}

fn service(words: &str, name: &str) -> ServiceInstance {
    let tagged = [
        ("lan_ipv4", "lan_ipv4_of_service"),
        ("lan_ipv6", "lan_ipv6_of_service"),
        ("wan", "wan_of_service"),
        ("wan_ipv6", "wan_ipv6_of_service"),
    ];

    let weights = word(words, "weights").map(|pair| pair.split_once('/').expect(WELL_FORMED));
    let port = word(words, "port").map_or(80, number);
    let port_of = |tag: &str| if tag == "wan" { word(words, "wan_port").map_or(port, number) } else { port };
    ServiceInstance {
        tags: word(words, "tags").into_iter().flat_map(|tags| tags.split(',')).map(Into::into).collect(),
        address: word(words, "at").unwrap_or_default().into(),
        tagged_addresses: tagged
            .into_iter()
            .filter_map(|(tag, key)| {
                let address = word(words, key)?.into();
                Some((tag.into(), ServiceAddress { address, port: port_of(tag) }))
            })
            .collect(),
        port,
        weights: weights.map_or_else(ServiceWeights::default, |(passing, warning)| ServiceWeights {
            passing: number(passing),
            warning: number(warning),
        }),
        connect_native: words.split(' ').any(|word| word == "native"),
        ..ServiceInstance::new(
            InstanceId::new(word(words, "instance").unwrap_or(name)).expect(WELL_FORMED),
            ServiceName::new(name).expect(WELL_FORMED),
        )
    }
}

fn record_type(name: &str) -> RecordType {
    match name {
        "A" => RecordType::A,
        "AAAA" => RecordType::AAAA,
        "ANY" => RecordType::ANY,
        "SRV" => RecordType::SRV,
        "TXT" => RecordType::TXT,
        "SOA" => RecordType::SOA,
        "NS" => RecordType::NS,
        "PTR" => RecordType::PTR,
        "AXFR" => RecordType::AXFR,
        other => RecordType(number(other.trim_start_matches("TYPE"))),
    }
}
