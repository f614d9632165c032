//! The steps of filter transcripts: `<expression>` lists the matching records, and `print <expression>` shows how it
//! was parsed.

use smol_str::SmolStr;
use tribune_core::filter::{Filter, FilterExpression, FilterField, FilterFieldType, FilterValue, Filterable};
use tribune_core::{ServiceAddress, SmallMap};

use crate::filter_text::FilterText;
use crate::transcripts::transcript::Script;

/// Two instances of a service: `one` sets every field, and `two` sets none.
#[derive(Default)]
pub(crate) struct FilterScript;

struct TestRecord {
    name: &'static str,
    port: i64,
    native: bool,
    tags: Vec<SmolStr>,
    meta: SmallMap,
    addresses: SmallMap<ServiceAddress>,
    checks: Vec<(&'static str, Vec<SmolStr>)>,
}

const ADDRESS: &[FilterField] = &[
    FilterField { name: "Address", field_type: FilterFieldType::Text },
    FilterField { name: "Port", field_type: FilterFieldType::Number },
];
const CHECK: &[FilterField] = &[
    FilterField { name: "Status", field_type: FilterFieldType::Text },
    FilterField { name: "Tags", field_type: FilterFieldType::List },
];

impl Filterable for TestRecord {
    const FIELDS: &'static [FilterField] = &[
        FilterField { name: "Name", field_type: FilterFieldType::Text },
        FilterField { name: "Port", field_type: FilterFieldType::Number },
        FilterField { name: "Native", field_type: FilterFieldType::Bool },
        FilterField { name: "Tags", field_type: FilterFieldType::List },
        FilterField { name: "Meta", field_type: FilterFieldType::Map },
        FilterField { name: "Addresses", field_type: FilterFieldType::ObjectMap(ADDRESS) },
        FilterField { name: "Checks", field_type: FilterFieldType::ObjectList(CHECK) },
        FilterField { name: "Nested", field_type: FilterFieldType::Object(CHECK) },
    ];

    fn any_value(&self, path: &[SmolStr], probe: &mut dyn FnMut(FilterValue<'_>) -> bool) -> bool {
        let path: Vec<&str> = path.iter().map(SmolStr::as_str).collect();
        match path[..] {
            ["Name"] => probe(FilterValue::Text(self.name)),
            ["Port"] => probe(FilterValue::Number(self.port)),
            ["Native"] => probe(FilterValue::Bool(self.native)),
            ["Tags"] => probe(FilterValue::List(&self.tags)),
            ["Meta"] => probe(FilterValue::Keys(&self.meta)),
            ["Meta", key] => probe(self.meta.get(key).map_or(FilterValue::Missing, |text| FilterValue::Text(text))),
            ["Addresses"] => probe(FilterValue::Keys(&self.addresses)),
            ["Addresses", key, field] => probe(match (self.addresses.get(key), field) {
                (Some(address), "Address") => FilterValue::Text(&address.address),
                (Some(address), _) => FilterValue::Number(address.port.into()),
                (None, _) => FilterValue::Missing,
            }),
            ["Checks"] => probe(FilterValue::ObjectCount(self.checks.len())),
            ["Checks", "Status"] => self.checks.iter().any(|(status, _)| probe(FilterValue::Text(status))),
            ["Checks", _] => self.checks.iter().any(|(_, tags)| probe(FilterValue::List(tags))),
            _ => probe(FilterValue::Missing),
        }
    }
}

impl Script for FilterScript {
    fn step(&mut self, words: &str) -> String {
        if let Some(text) = words.strip_prefix("print ") {
            return match FilterExpression::parse(text) {
                Ok(expression) => FilterText(&expression).to_string(),
                Err(error) => error.to_string(),
            };
        }
        let filter = match Filter::compile::<TestRecord>(words) {
            Ok(filter) => filter,
            Err(error) => return error.to_string(),
        };
        let records = records();
        let names: Vec<&str> = records.iter().filter(|item| filter.matches(*item)).map(|item| item.name).collect();
        if names.is_empty() { "none".to_owned() } else { names.join(" ") }
    }
}

fn records() -> [TestRecord; 2] {
    let pair = |key: &str, value: &str| (SmolStr::from(key), SmolStr::from(value));
    let lan = ServiceAddress { address: "10.0.0.1".into(), port: 1 };
    let one = TestRecord {
        name: "one",
        port: 80,
        native: true,
        tags: vec!["a".into(), "b c".into()],
        meta: [pair("os", "linux"), pair("k e", "x"), pair("empty", "")].into_iter().collect(),
        addresses: [("lan".into(), lan)].into_iter().collect(),
        checks: vec![("passing", vec!["a".into()]), ("critical", vec![])],
    };

    let two = TestRecord {
        name: "two",
        port: 0,
        native: false,
        tags: Vec::new(),
        meta: SmallMap::default(),
        addresses: SmallMap::default(),
        checks: Vec::new(),
    };
    [one, two]
}
