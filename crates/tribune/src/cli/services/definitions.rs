//! Reads service definitions from files in the agent's configuration format.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use tribune_agent::config::settings::{self, WrittenDefinitions};
use tribune_agent::config::{ConfigSource, ConfigSources};
use tribune_api::agent::{AgentCheckDefinition, DefinitionOrigin, ServiceDefinition};
use tribune_api::convert::ServiceSpec;
use tribune_api::hcl::{ConfigFormat, ConfigNode};

/// Returns the services defined in `files`, each with all of its checks, and ignores other configuration. Fails if one
/// is invalid, so that a command does not stop halfway.
pub(super) fn read(files: &[PathBuf]) -> anyhow::Result<Vec<ServiceDefinition>> {
    let written = read_files(files)?;
    let mut services: Vec<ServiceDefinition> = Vec::new();
    for node in &written.services {
        let mut service = decode_service(node)?;
        let spec = ServiceSpec::try_from(service.clone()).map_err(|error| invalid(node, error))?;
        // Default IDs depend on the number of checks, and must not change when another one is added below.
        for (check, resolved) in service.checks.iter_mut().zip(&spec.checks) {
            check.id = resolved.id.to_string();
        }
        if services.iter().any(|earlier| id_of(earlier).eq_ignore_ascii_case(id_of(&service))) {
            let text = format!("service {:?} is defined more than once, and this definition wins", id_of(&service));
            eprintln!("warning: {}", node.diagnostic(text));
        }
        services.push(service);
    }
    for node in &written.checks {
        add_check(&mut services, node).map_err(|error| invalid(node, error))?;
    }
    Ok(services)
}

/// Like `read`, for a command that needs only the identities of the services.
pub(super) fn read_without_checks(files: &[PathBuf]) -> anyhow::Result<Vec<ServiceDefinition>> {
    // With this origin an invalid check is no error, so that what an earlier version has registered can be removed.
    let decode = |node: &ConfigNode| {
        ServiceDefinition::decode(node.to_json(), DefinitionOrigin::AgentFile).map_err(|error| invalid(node, error))
    };
    read_files(files)?.services.iter().map(decode).collect()
}

/// Returns the ID of a service, which defaults to its name.
pub(super) fn id_of(service: &ServiceDefinition) -> &str {
    if service.id.is_empty() { &service.name } else { &service.id }
}

/// Reads all files. Fails unless they define a service.
fn read_files(files: &[PathBuf]) -> anyhow::Result<WrittenDefinitions> {
    let mut all = WrittenDefinitions { services: Vec::new(), checks: Vec::new(), warnings: Vec::new() };
    let mut empty = Vec::new();
    for file in files {
        let written = read_file(file)?;
        for warning in &written.warnings {
            eprintln!("warning: {warning}");
        }
        if written.services.is_empty() && written.checks.is_empty() {
            empty.push(file.display());
        }
        all.services.extend(written.services);
        all.checks.extend(written.checks);
    }
    if let ([], [file, ..]) = (all.services.as_slice(), files) {
        bail!("Error: {} defines no service: it needs a block such as service {{ name = \"web\" }}", file.display());
    }
    // A pattern such as `*.hcl` may also match the agent's own settings.
    for file in empty {
        eprintln!("warning: {file} defines no service");
    }
    Ok(all)
}

fn read_file(file: &Path) -> anyhow::Result<WrittenDefinitions> {
    let file = if file == Path::new("-") { Path::new("/dev/stdin") } else { file };
    let metadata =
        std::fs::metadata(file).with_context(|| format!("Error: config: Open failed on {}", file.display()))?;
    // The parser for HCL also reads JSON, so a file that was named can have any extension.
    let is_json = file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("json"));
    let format = if metadata.is_dir() || is_json { None } else { Some(ConfigFormat::Hcl) };
    let sources =
        ConfigSources { files: vec![ConfigSource::Path(file.to_owned())], format, ..ConfigSources::default() };
    settings::read_written_definitions(&sources).map_err(|refused| anyhow!("Error: failed to parse {refused}"))
}

fn decode_service(node: &ConfigNode) -> anyhow::Result<ServiceDefinition> {
    ServiceDefinition::decode(node.to_json(), DefinitionOrigin::File).map_err(|error| invalid(node, error))
}

/// Moves a check from outside a service into it, so that one request registers both.
fn add_check(services: &mut [ServiceDefinition], node: &ConfigNode) -> anyhow::Result<()> {
    let mut check = AgentCheckDefinition::decode(node.to_json(), DefinitionOrigin::File)?;
    let owner = std::mem::take(&mut check.service_id);
    if owner.is_empty() {
        bail!(
            "this command cannot register a check of the node; add service_id, or move it to the agent's configuration"
        );
    }
    let Some(service) = services.iter_mut().rfind(|service| id_of(service).eq_ignore_ascii_case(&owner)) else {
        bail!("service_id {owner:?} is not the ID of a service in these files");
    };
    if check.id.is_empty() {
        check.id.clone_from(&check.name);
    }
    service.checks.push(check);
    ServiceSpec::try_from(service.clone())?;
    Ok(())
}

fn invalid(node: &ConfigNode, reason: impl ToString) -> anyhow::Error {
    anyhow!("Error: failed to parse {}", node.diagnostic(reason.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_as(name: &str, text: &str) -> anyhow::Result<Vec<(String, u16, usize)>> {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(name);
        std::fs::write(&file, text).unwrap();
        let found = read(&[file])?.into_iter();
        Ok(found.map(|service| (service.name, service.port, service.checks.len())).collect())
    }

    fn check(name: &str, text: &str, expected: &[(&str, u16, usize)]) {
        let expected: Vec<_> = expected.iter().map(|&(name, port, checks)| (name.to_owned(), port, checks)).collect();
        assert_eq!(read_as(name, text).unwrap(), expected, "{text}");
    }

    #[test]
    fn services_are_parsed_in_every_supported_form() {
        check("a.json", r#"{"service": {"name": "web", "port": 80}}"#, &[("web", 80, 0)]);
        check("a.json", r#"{"node_name": "x", "services": [{"Name": "web"}]}"#, &[("web", 0, 0)]);
        let block = "service {\n  name = \"web\"\n  check {\n ttl = \"1s\"\n }\n  check {\n ttl = \"2s\"\n }\n}\n";
        check("a.hcl", block, &[("web", 0, 2)]);
        check("a.hcl", "services = [{ name = \"web\", port = 80 }]\n", &[("web", 80, 0)]);
        let two = "services { name = \"a\" }\nservices { name = \"b\" }\n";
        check("a.hcl", two, &[("a", 0, 0), ("b", 0, 0)]);
        check("a.txt", r#"{"service": {"name": "web"}}"#, &[("web", 0, 0)]);
        check("a", r#"service { name = "web" } check { name = "c" service_id = "web" ttl = "1s" }"#, &[("web", 0, 1)]);
    }

    #[test]
    fn errors_name_the_file_and_the_key() {
        let error_of = |name: &str, text: &str| read_as(name, text).unwrap_err().to_string();
        assert!(error_of("bad.json", "{").contains("bad.json"));
        let unknown = error_of("bad.hcl", "service {\n name = \"x\"\n bogus = 1\n}\n");
        assert!(unknown.contains("bad.hcl:3") && unknown.contains("bogus"), "{unknown}");
        assert!(error_of("a.json", "{}").contains("a.json defines no service"));
        let missing = read(&["/no/such/file.json".into()]).unwrap_err().to_string();
        assert_eq!(missing, "Error: config: Open failed on /no/such/file.json");
    }
}
