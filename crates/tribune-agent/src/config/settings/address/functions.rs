//! The functions of address templates, named as in go-sockaddr and Go's templates.

use super::host::HostAddresses;
use super::interface_address::InterfaceAddress;
use super::selection::{USUAL_ORDER, calculate, exclude, include, sort, unique};
use super::special_networks::{SPECIAL_PURPOSE, is_forwardable};
use super::value::TemplateValue;

/// A usage example for each function. The last argument may be piped in.
const USAGES: &[&str] = &[
    "GetPrivateIP",
    "GetPrivateIPs",
    "GetPublicIP",
    "GetPublicIPs",
    "GetInterfaceIP \"eth0\"",
    "GetInterfaceIPs \"eth0\"",
    "GetAllInterfaces",
    "GetDefaultInterfaces",
    "GetPrivateInterfaces",
    "GetPublicInterfaces",
    "include \"network\" \"10.0.0.0/8\" ADDRESSES",
    "exclude \"name\" \"docker.*\" ADDRESSES",
    "sort \"default,type,size\" ADDRESSES",
    "unique \"name\" ADDRESSES",
    "limit 1 ADDRESSES",
    "offset 1 ADDRESSES",
    "math \"network\" \"+1\" ADDRESSES",
    "attr \"address\" ADDRESSES",
    "join \"address\" \" \" ADDRESSES",
    "and VALUES",
    "eq VALUE VALUES",
    "ge VALUE VALUE",
    "gt VALUE VALUE",
    "html VALUES",
    "index ADDRESSES 0",
    "le VALUE VALUE",
    "len ADDRESSES",
    "lt VALUE VALUE",
    "ne VALUE VALUE",
    "not VALUE",
    "or VALUES",
    "print VALUES",
    "printf \"%s:%d\" VALUES",
    "println VALUES",
    "slice TEXT 0 9",
];

/// Calls a function. The error shows the correct usage.
pub(super) fn call(name: &str, arguments: &[TemplateValue], host: &HostAddresses) -> Result<TemplateValue, String> {
    if let Some(result) = call_source(name, arguments, host).or_else(|| call_filter(name, arguments, host)) {
        return result;
    }
    if let Some(result) = call_builtin(name, arguments) {
        return result;
    }
    match USAGES.iter().find(|usage| name_of(usage).eq_ignore_ascii_case(name)) {
        Some(usage) => Err(format!("invalid arguments for {name}: use {usage}")),
        None => {
            let names: Vec<_> = USAGES.iter().map(|usage| name_of(usage)).collect();
            Err(format!("unknown function {name:?}; valid functions are {}", names.join(", ")))
        }
    }
}

fn name_of(usage: &str) -> &str {
    usage.split(' ').next().unwrap_or(usage)
}

/// Calls a function that starts a pipeline.
fn call_source(name: &str, arguments: &[TemplateValue], host: &HostAddresses) -> Option<Result<TemplateValue, String>> {
    let everything = &host.addresses;
    let on_default = |it: &&InterfaceAddress| host.default_interface.as_ref() == Some(&it.interface);
    Some(match (name, arguments) {
        ("GetAllInterfaces", []) => Ok(TemplateValue::Addresses(everything.clone())),
        ("GetDefaultInterfaces", []) => {
            Ok(TemplateValue::Addresses(everything.iter().filter(on_default).cloned().collect()))
        }
        ("GetPrivateInterfaces", []) => private_addresses(host).map(TemplateValue::Addresses),
        ("GetPublicInterfaces", []) => public_addresses(host).map(TemplateValue::Addresses),
        ("GetPrivateIP", []) => private_addresses(host).map(first_ip),
        ("GetPublicIP", []) => public_addresses(host).map(first_ip),
        ("GetPrivateIPs", []) => {
            let private = sorted(everything, host).and_then(|all| include("rfc", SPECIAL_PURPOSE, &all));
            private.map(|all| all_ips(all.into_iter().filter(|it| is_forwardable(&it.network)).collect()))
        }
        ("GetPublicIPs", []) => {
            sorted(everything, host).and_then(|all| exclude("rfc", SPECIAL_PURPOSE, &all)).map(all_ips)
        }
        ("GetInterfaceIP", [TemplateValue::Text(pattern)]) => {
            let named = include("name", pattern, everything).and_then(|named| include("flags", "forwardable", &named));
            named.and_then(|named| sorted(&named, host)).map(first_ip)
        }
        ("GetInterfaceIPs", [TemplateValue::Text(pattern)]) => {
            include("name", pattern, everything).and_then(|named| sorted(&named, host)).map(all_ips)
        }
        _ => return None,
    })
}

/// Calls a function that operates on one address or a list of them.
fn call_filter(name: &str, arguments: &[TemplateValue], host: &HostAddresses) -> Option<Result<TemplateValue, String>> {
    let (last, options) = arguments.split_last()?;
    let addresses = match last {
        TemplateValue::Addresses(all) => all.clone(),
        TemplateValue::Address(one) => vec![one.clone()],
        _ => return None,
    };
    Some(match (name, options) {
        ("include", [TemplateValue::Text(by), TemplateValue::Text(pattern)]) => {
            include(by, pattern, &addresses).map(TemplateValue::Addresses)
        }
        ("exclude", [TemplateValue::Text(by), TemplateValue::Text(pattern)]) => {
            exclude(by, pattern, &addresses).map(TemplateValue::Addresses)
        }
        ("sort", [TemplateValue::Text(keys)]) => sort(keys, addresses, host).map(TemplateValue::Addresses),
        ("unique", [TemplateValue::Text(by)]) => unique(by, addresses).map(TemplateValue::Addresses),
        ("math", [TemplateValue::Text(operation), TemplateValue::Text(number)]) => {
            let results = addresses.iter().map(|address| calculate(operation, number, address));
            results.collect::<Result<_, _>>().map(TemplateValue::Addresses)
        }
        ("limit", [number]) => {
            let count = usize::try_from(number.to_number()?).ok()?;
            Ok(TemplateValue::Addresses(addresses.into_iter().take(count).collect()))
        }
        ("offset", [number]) => skip(number.to_number()?, addresses).map(TemplateValue::Addresses),
        ("attr" | "Attr", [TemplateValue::Text(attribute)]) => {
            let first = addresses.first().map(|address| address.attribute(attribute));
            first.unwrap_or_else(|| Ok(String::new())).map(TemplateValue::Text)
        }
        ("join", [TemplateValue::Text(attribute), TemplateValue::Text(separator)]) => {
            let texts: Result<Vec<_>, _> = addresses.iter().map(|address| address.attribute(attribute)).collect();
            texts.map(|texts| TemplateValue::Text(texts.join(separator)))
        }
        _ => return None,
    })
}

/// Calls one of the Go built-in functions that are useful with addresses.
fn call_builtin(name: &str, arguments: &[TemplateValue]) -> Option<Result<TemplateValue, String>> {
    Some(match (name, arguments) {
        ("and", [.., last]) => Ok(arguments.iter().find(|it| !it.is_true()).unwrap_or(last).clone()),
        ("or", [.., last]) => Ok(arguments.iter().find(|it| it.is_true()).unwrap_or(last).clone()),
        ("not", [value]) => Ok(TemplateValue::Bool(!value.is_true())),
        ("eq", [first, others @ ..]) if !others.is_empty() => Ok(TemplateValue::Bool(others.contains(first))),
        ("ne", [a, b]) => Ok(TemplateValue::Bool(a != b)),
        ("len", [TemplateValue::Addresses(all)]) => {
            Ok(TemplateValue::Number(i64::try_from(all.len()).unwrap_or(i64::MAX)))
        }
        ("len", [TemplateValue::Text(text)]) => {
            Ok(TemplateValue::Number(i64::try_from(text.len()).unwrap_or(i64::MAX)))
        }
        ("index", [TemplateValue::Addresses(all), number]) => {
            let found = usize::try_from(number.to_number()?).ok().and_then(|at| all.get(at));
            found
                .cloned()
                .map(TemplateValue::Address)
                .ok_or_else(|| format!("index: there are only {} addresses", all.len()))
        }
        ("lt" | "le" | "gt" | "ge", [a, b]) => Ok(TemplateValue::Bool(compare(name, a, b)?)),
        ("slice", [TemplateValue::Text(text), bounds @ ..]) if bounds.len() <= 2 => slice(text, bounds),
        // Addresses contain no characters that need HTML escaping.
        ("print" | "html", values) => join_texts(values, "").map(TemplateValue::Text),
        ("println", values) => join_texts(values, " ").map(|text| TemplateValue::Text(text + "\n")),
        ("printf", [TemplateValue::Text(form), values @ ..]) => print_formatted(form, values).map(TemplateValue::Text),
        _ => return None,
    })
}

fn join_texts(values: &[TemplateValue], separator: &str) -> Result<String, String> {
    let texts: Result<Vec<_>, _> = values.iter().map(TemplateValue::to_text).collect();
    Ok(texts?.join(separator))
}

/// Compares two numbers or two strings. Returns `None` for other types.
fn compare(relation: &str, a: &TemplateValue, b: &TemplateValue) -> Option<bool> {
    let order = match (a, b) {
        (TemplateValue::Number(a), TemplateValue::Number(b)) => a.cmp(b),
        (TemplateValue::Text(a), TemplateValue::Text(b)) => a.cmp(b),
        _ => return None,
    };
    Some(match relation {
        "lt" => order.is_lt(),
        "le" => order.is_le(),
        "gt" => order.is_gt(),
        _ => order.is_ge(),
    })
}

/// Returns the substring between two byte offsets, or from one offset to the end.
fn slice(text: &str, bounds: &[TemplateValue]) -> Result<TemplateValue, String> {
    let bound = |at: usize, missing| match bounds.get(at) {
        Some(number) => number.to_number().and_then(|number| usize::try_from(number).ok()),
        None => Some(missing),
    };
    let part = bound(0, 0).zip(bound(1, text.len())).and_then(|(from, to)| text.get(from..to));
    let part = part.ok_or_else(|| format!("slice: {text:?} has only {} bytes", text.len()))?;
    Ok(TemplateValue::Text(part.to_owned()))
}

/// Returns the addresses reachable from the same private networks, most likely first.
fn private_addresses(host: &HostAddresses) -> Result<Vec<InterfaceAddress>, String> {
    include("rfc", SPECIAL_PURPOSE, &reachable_addresses(host)?)
}

fn public_addresses(host: &HostAddresses) -> Result<Vec<InterfaceAddress>, String> {
    exclude("rfc", SPECIAL_PURPOSE, &reachable_addresses(host)?)
}

fn reachable_addresses(host: &HostAddresses) -> Result<Vec<InterfaceAddress>, String> {
    let reachable = host.addresses.iter().filter(|it| it.is_up() && is_forwardable(&it.network));
    sort(USUAL_ORDER, reachable.cloned().collect(), host)
}

fn sorted(addresses: &[InterfaceAddress], host: &HostAddresses) -> Result<Vec<InterfaceAddress>, String> {
    sort("type,size", addresses.to_vec(), host)
}

fn first_ip(addresses: Vec<InterfaceAddress>) -> TemplateValue {
    TemplateValue::Text(addresses.first().map(|address| address.ip().to_string()).unwrap_or_default())
}

fn all_ips(addresses: Vec<InterfaceAddress>) -> TemplateValue {
    let texts: Vec<String> = addresses.iter().map(|address| address.ip().to_string()).collect();
    TemplateValue::Text(texts.join(" "))
}

/// Skips the first `number` addresses. If `number` is negative, keeps that many from the end.
fn skip(number: i64, addresses: Vec<InterfaceAddress>) -> Result<Vec<InterfaceAddress>, String> {
    let distance = usize::try_from(number.unsigned_abs()).unwrap_or(usize::MAX);
    let rest = addresses.len().checked_sub(distance);
    let rest = rest.ok_or_else(|| format!("offset {number} is past the end of {} addresses", addresses.len()))?;
    let start = if number < 0 { rest } else { distance };
    Ok(addresses[start..].to_vec())
}

/// Substitutes the values, in order, for `%s`, `%d` and `%v`.
fn print_formatted(form: &str, values: &[TemplateValue]) -> Result<String, String> {
    let mut text = String::new();
    let mut values = values.iter();
    let mut parts = form.split('%');
    text.push_str(parts.next().unwrap_or_default());
    while let Some(part) = parts.next() {
        if let Some(rest) = part.strip_prefix(['s', 'd', 'v']) {
            let value = values.next().ok_or_else(|| format!("printf has too few values for {form:?}"))?;
            text.push_str(&value.to_text()?);
            text.push_str(rest);
        } else if part.is_empty() {
            text.push('%');
            text.push_str(parts.next().unwrap_or_default());
        } else {
            return Err(format!("printf supports only %s, %d and %v, but the format is {form:?}"));
        }
    }
    if values.next().is_some() { Err(format!("printf has too many values for {form:?}")) } else { Ok(text) }
}
