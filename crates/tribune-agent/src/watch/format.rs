//! Formats responses for watch handlers. KV entries have the field order of Consul's Go client, a single key is
//! unwrapped from its list, and each event appears only once.

use serde_json::value::RawValue;
use tribune_client::event::EventBody;
use tribune_client::kv::KvPair;

/// The output format for the agent's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchFormat {
    /// Unchanged.
    Raw,
    /// One key, or `null`.
    Key,
    /// A list of keys, or `null` when there are none.
    Keys,
    /// The events after `last`, the newest event ID of the previous response.
    NewEvents {
        /// The ID of the last event delivered.
        last: Option<String>,
    },
}

impl WatchFormat {
    /// Formats a response as single-line JSON.
    pub fn format_response(&mut self, json: &str) -> anyhow::Result<String> {
        let read_keys = || serde_json::from_str::<Vec<KvPair>>(json);
        let rendered = match self {
            Self::Raw => json.to_owned(),
            Self::Key => serde_json::to_string(&read_keys()?.first())?,
            Self::Keys => serde_json::to_string(&Some(read_keys()?).filter(|keys| !keys.is_empty()))?,
            Self::NewEvents { last } => {
                let events: Vec<&RawValue> = serde_json::from_str(json)?;
                let ids: Vec<EventBody> = serde_json::from_str(json)?;
                let known = ids.iter().position(|event| Some(&event.id) == last.as_ref());
                if let Some(newest) = ids.last() {
                    *last = Some(newest.id.clone());
                }
                serde_json::to_string(&events[known.map_or(0, |at| at + 1)..])?
            }
        };
        Ok(compact_json(&rendered))
    }
}

/// Removes whitespace outside of strings, preserving values and their order.
fn compact_json(json: &str) -> String {
    let mut in_string = false;
    let mut escaped = false;
    let kept = |character: &char| {
        let keeps = in_string || !character.is_ascii_whitespace();
        if in_string {
            in_string = escaped || *character != '"';
            escaped = !escaped && *character == '\\';
        } else {
            in_string = *character == '"';
        }
        keeps
    };
    json.chars().filter(kept).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_fields_of_the_go_client() {
        let json = r#"[{"LockIndex":0,"Key":"q","Flags":0,"Value":"eA==","CreateIndex":188,"ModifyIndex":235}]"#;
        let one =
            r#"{"Key":"q","CreateIndex":188,"ModifyIndex":235,"LockIndex":0,"Flags":0,"Value":"eA==","Session":""}"#;
        assert_eq!(WatchFormat::Key.format_response(json).unwrap(), one);
        assert_eq!(WatchFormat::Keys.format_response(json).unwrap(), format!("[{one}]"));
        assert_eq!(WatchFormat::Key.format_response("[]").unwrap(), "null");
        assert_eq!(WatchFormat::Keys.format_response("[]").unwrap(), "null");
        let pretty = "{ \"a b\": [\n    \"\\\" :\"\n] }";
        assert_eq!(WatchFormat::Raw.format_response(pretty).unwrap(), r#"{"a b":["\" :"]}"#);
    }

    #[test]
    fn a_handler_is_given_each_event_once() {
        let mut fresh = WatchFormat::NewEvents { last: None };
        assert_eq!(fresh.format_response("[]").unwrap(), "[]");
        let a = r#"{"ID":"a"}"#;
        let b = r#"{"ID":"b"}"#;
        let c = r#"{"ID":"c"}"#;
        assert_eq!(fresh.format_response(&format!("[{a},{b}]")).unwrap(), format!("[{a},{b}]"));
        assert_eq!(fresh.format_response(&format!("[{a},{b},{c}]")).unwrap(), format!("[{c}]"));
        assert_eq!(fresh.format_response(&format!("[{a}]")).unwrap(), format!("[{a}]"));
    }
}
