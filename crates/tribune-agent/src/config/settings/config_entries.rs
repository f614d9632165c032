//! Parsing of `config_entries.bootstrap`: the configuration entries that a new leader creates. Entries of kinds that
//! cannot be stored are skipped with a warning.

use tribune_api::config_entry::{ConfigEntryDocument, STORED_KINDS};
use tribune_api::hcl::nearest_name;
use tribune_core::config_entry::ConfigEntry;

use crate::config::Config;

const KEY: &str = "config_entries.bootstrap";

pub(super) fn resolve_config_entries(config: &mut Config) -> Vec<ConfigEntry> {
    let description =
        "sameness-group, exported-services and service-traffic entries that a new leader creates unless they exist";
    let mut entries = Vec::new();
    for node in config.read_blocks(KEY, description) {
        let document = ConfigEntryDocument::from_node(&node);
        if let Some(kind) = document.kind().ok().filter(|kind| is_ignored_kind(kind)) {
            config.warn_of_node(&node, format!("{KEY}: an entry of kind {kind:?} is ignored by this version"));
            continue;
        }
        let entry = document.into_entry().map_err(|error| error.message);
        match entry.and_then(|entry| refuse_conflict(&entries, &entry).map(|()| entry)) {
            Ok(entry) => entries.push(entry),
            Err(reason) => config.refuse_node(&node, format!("{KEY} has an invalid entry: {reason}")),
        }
    }
    entries
}

/// Returns whether a kind is neither one that can be stored nor a likely misspelling of one, which must be an error.
fn is_ignored_kind(kind: &str) -> bool {
    nearest_name(kind, STORED_KINDS.into_iter().map(|kind| kind.as_str())).is_none()
}

fn refuse_conflict(earlier: &[ConfigEntry], entry: &ConfigEntry) -> Result<(), String> {
    let is_default = |entry: &ConfigEntry| entry.as_sameness_group().is_some_and(|group| group.is_default_for_failover);
    if earlier.iter().any(|other| other.kind() == entry.kind() && other.name.eq_ignore_ascii_case(&entry.name)) {
        return Err(format!("{}/{} is defined more than once", entry.kind().as_str(), entry.name));
    }
    if is_default(entry) && earlier.iter().any(is_default) {
        return Err("only one sameness group may set DefaultForFailover".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::settings::Settings;
    use crate::config::{ConfigSource, ConfigSources};

    /// Returns the names of the entries and the number of warnings about them.
    fn read(text: &str) -> Result<(String, usize), String> {
        let text = text.replace('@', r#"kind = "sameness-group" include_local = true name ="#);
        let sources = ConfigSources { files: vec![ConfigSource::Fragment(text)], is_dev: true, ..Default::default() };
        let (settings, warnings) = Settings::read(&sources).map_err(|error| error.to_string())?;
        let names = settings.config_entries.iter().map(|entry| entry.name.as_str()).collect();
        Ok((names, warnings.iter().filter(|warning| warning.text.contains(super::KEY)).count()))
    }

    #[test]
    fn entries_are_read_from_lists_blocks_and_json() {
        for text in [
            r#"config_entries { bootstrap = [{ @ "a" }, { Kind = "proxy-defaults" }, { @ "b" }] }"#,
            r#"config_entries { bootstrap { @ "a" } bootstrap { @ "b" } bootstrap { kind = "mesh" } }"#,
            r#"{"config_entries": [{"bootstrap": [{"Kind": "mesh"},
                {"Kind": "sameness-group", "Name": "a", "Members": [{"Peer": "fra"}]},
                {"Kind": "sameness-group", "Name": "b", "IncludeLocal": true}]}]}"#,
        ] {
            assert_eq!(read(text), Ok(("ab".to_owned(), 1)), "{text}");
        }
    }

    #[test]
    fn an_invalid_entry_is_an_error() {
        for (entries, expected) in [
            (r#"{ @ "a" member = 1 }"#, "unknown field \"member\""),
            (r#"{ kind = "sameness_group" }"#, "invalid config entry kind"),
            (r#"{ @ "a" }, { @ "A" }"#, "more than once"),
            (r#"{ @ "a" default_for_failover = true }, { @ "b" default_for_failover = true }"#, "only one"),
        ] {
            let error = read(&format!("config_entries {{ bootstrap = [{entries}] }}")).unwrap_err();
            assert!(error.contains(expected), "{entries}: {error}");
        }
    }
}
