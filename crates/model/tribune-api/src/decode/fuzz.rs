//! Checks that a mutated request body decodes to the same value in another layout and capitalization.

use serde_json::{Map, Value};

use super::parse_body;
use crate::agent::{AgentCheckDefinition, ServiceDefinition};
use crate::catalog::RegistrationBody;
use crate::convert::decode_transaction;
use crate::fuzzer::fuzz_target;
use crate::json::{self, Layout};
use crate::prepared_query::decode_prepared_query;

#[test]
fn fuzz_json_body() {
    let seeds = [
        r#"{"Node":"n","Address":"10.0.0.1","Service":{"Service":"web","Port":80,"Meta":{"a":"<\u2028>"}}}"#,
        r#"{"Name":"web","Tags":["a","b"],"Weights":{"Passing":3},"Check":{"TTL":"1m30.5s"}}"#,
        r#"{"Name":"c","HTTP":"http://a/b","Header":{"X":["y"]},"Interval":"10s","Timeout":1000000000}"#,
        r#"{"Name":"q","Service":{"Service":"web","Tags":["!a"],"OnlyPassing":true},"DNS":{"TTL":"10s"}}"#,
        r#"[{"KV":{"Verb":"set","Key":"a/b","Value":"YQ==","Flags":1}},{"KV":{"Verb":"get","Key":"a/b"}}]"#,
    ];
    fuzz_target!(seeds, "null [] {} -1 0.5 1e99 65536 18446744073709551615 \\ud800 é Checks ID cas lock", |body| {
        let Ok(mut value) = parse_body(body) else { return false };
        if let Value::Object(entries) = &mut value {
            let upper: Map<_, _> =
                entries.iter().map(|(key, value)| (key.to_ascii_uppercase(), value.clone())).collect();
            if upper.len() == entries.len() {
                *entries = upper;
            }
        }
        let decoded = decode_all(body);
        let again = decode_all(&json::to_vec(&value, Layout::Pretty).unwrap());
        // A rejected body may become valid, because 1.0 is written as 1.
        for (decoded, again) in decoded.iter().zip(&again).filter(|(decoded, _)| decoded.is_some()) {
            assert_eq!(decoded, again);
        }
        decoded.iter().any(Option::is_some)
    });
}

fn decode_all(body: &[u8]) -> [Option<String>; 5] {
    [
        RegistrationBody::from_body(body).ok().map(|it| format!("{it:?}")),
        ServiceDefinition::from_body(body).ok().map(|it| format!("{it:?}")),
        AgentCheckDefinition::from_body(body).ok().map(|it| format!("{it:?}")),
        decode_prepared_query(body).ok().map(|it| format!("{it:?}")),
        decode_transaction(body, 1024).ok().map(|it| format!("{it:?}")),
    ]
}
