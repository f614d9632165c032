//! Configuration diagnostics: unknown keys, invalid values, and errors reported while resolving settings. All are
//! collected, so that one run reports every error.

use tribune_api::hcl::{ConfigNode, ConfigValue, Diagnostic, SourceLocation, nearest_name};

use super::{Config, ConfigError, DefinitionKind, KeyEffect};

impl Config {
    /// Records an error for a key. `reason` is appended to the key's name.
    pub(crate) fn refuse(&mut self, key: &str, reason: &str) {
        let location = self.location_of(key);
        self.refusals.push(Diagnostic { location, text: format!("{key} {reason}") });
    }

    /// Records an error at the location of `node`.
    pub(crate) fn refuse_node(&mut self, node: &ConfigNode, text: String) {
        self.refusals.push(node.diagnostic(text));
    }

    /// Records an error for a key that fails `validate`, but is only a warning at startup.
    pub(crate) fn fail_validation(&mut self, key: &str, reason: &str) {
        let location = self.location_of(key);
        self.faults.push((Diagnostic { location, text: format!("{key} {reason}") }, ""));
    }

    /// Records an error that affects only one definition. `effect` describes the consequence.
    pub(crate) fn report_invalid_definition(&mut self, fault: Diagnostic, effect: &'static str) {
        self.faults.push((fault, effect));
    }

    /// Like `report_invalid_definition`, for a definition that is skipped as a result.
    pub(crate) fn leave_out(&mut self, fault: Diagnostic, effect: &'static str) {
        self.left_out.push(fault.clone());
        self.report_invalid_definition(fault, effect);
    }

    /// Takes the errors of the definitions skipped so far.
    pub(crate) fn take_left_out(&mut self) -> Vec<Diagnostic> {
        std::mem::take(&mut self.left_out)
    }

    /// Takes the warnings recorded so far.
    pub(crate) fn take_warnings(&mut self) -> Vec<Diagnostic> {
        std::mem::take(&mut self.warnings)
    }

    /// Records a warning for a key. `reason` is appended to the key's name.
    pub(crate) fn warn(&mut self, key: &str, reason: &str) {
        let location = self.location_of(key);
        self.warnings.push(Diagnostic { location, text: format!("{key} {reason}") });
    }

    /// Records a warning at the location of `node`.
    pub(crate) fn warn_of_node(&mut self, node: &ConfigNode, text: String) {
        self.warnings.push(node.diagnostic(text));
    }

    /// Returns the location of the key's effective value, or of the first item of a list.
    pub(super) fn location_of(&self, key: &str) -> SourceLocation {
        let written = self.find(key);
        let first_item = written.iter().find_map(|node| match &node.value {
            ConfigValue::List(items) => items.first(),
            _ => None,
        });
        match first_item.or(written.last().copied()) {
            Some(node) => node.location.clone(),
            None => SourceLocation { source: "configuration".into(), line: 0, column: 0 },
        }
    }

    /// Returns all warnings, or the errors if the configuration is invalid. Key errors take precedence because they may
    /// have caused the other errors.
    pub(crate) fn finish(self) -> Result<Vec<Diagnostic>, ConfigError> {
        let checked = self.check_keys();
        let (refused, reported): (Vec<_>, Vec<_>) = self.faults.into_iter().partition(|_| self.refuses_faults);
        let refused = refused.into_iter().map(|(fault, _)| fault);
        let (mut warnings, errors) = match checked {
            Ok(warnings) => (warnings, self.refusals),
            Err(ConfigError(errors)) => (Vec::new(), errors),
        };
        let errors: Vec<_> = errors.into_iter().chain(refused).collect();
        warnings.extend(self.warnings);
        warnings.extend(reported.into_iter().map(|(fault, effect)| Diagnostic { text: fault.text + effect, ..fault }));
        if errors.is_empty() { Ok(warnings) } else { Err(ConfigError(errors)) }
    }

    /// Returns warnings for ignored keys, or errors for unknown keys and invalid values.
    pub(crate) fn check_keys(&self) -> Result<Vec<Diagnostic>, ConfigError> {
        let mut errors = Vec::new();
        let mut warnings = Vec::new();
        for source in &self.sources {
            match source {
                Ok(source) => match DefinitionKind::of_request_body(source) {
                    Some(kind) => errors.push(source.diagnostic(kind.missing_block_advice())),
                    None => self.check_block(source, "", &mut errors, &mut warnings),
                },
                Err(error) => errors.push(error.clone()),
            }
        }
        if errors.is_empty() { Ok(warnings) } else { Err(ConfigError(errors)) }
    }

    /// `section` is the block's path with a trailing dot, or empty.
    fn check_block(
        &self,
        block: &ConfigNode,
        section: &str,
        errors: &mut Vec<Diagnostic>,
        warnings: &mut Vec<Diagnostic>,
    ) {
        let Some(entries) = block.value.block_entries() else {
            let path = section.trim_end_matches('.');
            let found = block.value.kind_name();
            return errors.push(block.diagnostic(format!("{path} must be a block {{ … }}, not {found}")));
        };
        for (name, node) in entries {
            let path = format!("{section}{}", name.to_ascii_lowercase());
            let inner = format!("{path}.");
            if let Some(key) = self.keys.get(&path) {
                errors.extend((key.check)(node, &path));
                let warning = key.effect.warning(&path, &node.value).map(|text| node.diagnostic(text));
                warnings.extend(warning.filter(|warning| !warnings.contains(warning)));
            } else if self.keys.keys().any(|key| key.starts_with(&inner)) {
                self.check_block(node, &inner, errors, warnings);
            } else {
                errors.push(node.diagnostic(self.unknown_key_message(name, section)));
            }
        }
    }

    fn unknown_key_message(&self, name: &str, section: &str) -> String {
        let path = format!("{section}{name}");
        if path == "federation.restricted" {
            // Merely removing it would leave those datacenters trusted.
            return format!("unknown key {path:?}; run `tribune federation restrict PATTERN` once instead");
        }
        let beside = self.keys.keys().filter_map(|key| key.strip_prefix(section));
        // Dots separate sections, but one key has a dot in its name.
        let beside = beside.map(|key| match key.split_once('.') {
            Some((inner_section, _)) if !name.contains('.') => inner_section,
            _ => key,
        });
        let elsewhere = self.keys.keys().filter_map(|key| path_of_inner(key, name));
        let elsewhere = elsewhere.min_by_key(|path| path.matches('.').count());
        match (elsewhere, nearest_name(name, beside)) {
            (Some(other), _) => format!("unknown key {path:?}; move it into its section: {other:?}"),
            (None, Some(other)) => format!("unknown key {path:?}; did you mean {other:?}?"),
            (None, None) => format!("unknown key {path:?}; remove it"),
        }
    }
}

/// Returns the path up to `name`, if `name` is a key or section nested in another section.
fn path_of_inner<'a>(key: &'a str, name: &str) -> Option<&'a str> {
    let at = format!("{key}.").find(&format!(".{name}."))?;
    Some(&key[..at + 1 + name.len()])
}

impl KeyEffect {
    /// Returns the warning for a value at a path. A value that enables nothing (`false`, `""`, an empty list) needs
    /// none.
    fn warning(self, path: &str, value: &ConfigValue) -> Option<String> {
        let is_disabled = match value {
            ConfigValue::Bool(it) => !it,
            ConfigValue::Text(it) => it.is_empty(),
            ConfigValue::List(items) => items.is_empty(),
            ConfigValue::Map(entries) => entries.is_empty(),
            ConfigValue::Number(it) => it.as_i64() == Some(-1),
            ConfigValue::Null => true,
        };
        match self {
            Self::Unsupported(meaning) if !is_disabled => {
                let meaning = if meaning.is_empty() { String::new() } else { format!(": {meaning}") };
                Some(format!("{path} is recognized but ignored by this version{meaning}"))
            }
            Self::AlwaysTrue(meaning) if matches!(value, ConfigValue::Bool(false)) => {
                Some(format!("{path} = false is recognized but ignored by this version: {meaning}"))
            }
            Self::Renamed(key) => Some(format!("{path} is a legacy name; use {key}")),
            Self::Deprecated(key) => Some(format!("The '{path}' field is deprecated. Use the '{key}' field instead.")),
            _ => None,
        }
    }
}
