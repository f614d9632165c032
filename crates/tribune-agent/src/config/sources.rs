//! Where a configuration comes from: files and folders as the command line names them (a folder's files by name), then
//! the environment, then `-hcl` fragments, then flags.

use std::fs;
use std::path::{Path, PathBuf};

use tribune_api::hcl::{self, ConfigFormat, ConfigNode, ConfigValue, Diagnostic, SourceLocation};

use super::{Config, ConfigEnvironment};

/// Largest configuration file. Ten thousand service definitions fit; something larger is a mistake, such as a
/// log file in a configuration directory.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// A source named on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigSource {
    /// `-config-file`; also taken for a directory, as Consul does.
    Path(PathBuf),
    /// `-hcl`.
    Fragment(String),
}

/// Where a configuration comes from; kept so that a reload can read it again.
#[derive(Debug, Clone, Default)]
pub struct ConfigSources {
    /// Files, folders and fragments in the order of the command line; fragments are read after all files.
    pub files: Vec<ConfigSource>,
    /// What environment variables add.
    pub environment: ConfigEnvironment,
    /// Format of files whatever their name (`-config-format`).
    pub format: Option<ConfigFormat>,
    /// Keys set by flags, over everything else.
    pub flags: Vec<(String, ConfigNode)>,
    /// Whether the defaults are those of `-dev`.
    pub is_dev: bool,
    /// Whether only the text is looked at, and not the certificates that it names (`validate -text-only`).
    pub text_only: bool,
    /// Whether wrong definitions of services and checks are errors, and not only told of (`validate`).
    pub refuses_faults: bool,
}

/// A whole source, or why it cannot be read.
pub(super) type ParsedSource = Result<ConfigNode, Diagnostic>;

impl ConfigSources {
    /// Reads everything. What is wrong with it is said by the configuration.
    pub(crate) fn read(&self) -> Config {
        let is_fragment = |source: &&ConfigSource| matches!(source, ConfigSource::Fragment(_));
        let (last, first): (Vec<_>, Vec<_>) = self.files.iter().partition(is_fragment);
        let mut parsed = Vec::new();
        if let Some(directory) = self.environment.directory.as_ref().filter(|it| !self.names_path(it)) {
            read_folder(directory, self.format, &mut parsed);
        }
        first.into_iter().for_each(|source| read_source(source, self.format, &mut parsed));
        parsed.extend(self.environment.sources.iter().cloned());
        last.into_iter().for_each(|source| read_source(source, self.format, &mut parsed));
        parsed.extend(self.flags.iter().map(|(path, node)| Ok(nest_at_path(path, node.clone()))));
        let (text_only, refuses_faults) = (self.text_only, self.refuses_faults);
        Config { text_only, refuses_faults, ..Config::new(parsed, self.is_dev) }
    }

    fn names_path(&self, path: &Path) -> bool {
        self.files.iter().any(|source| matches!(source, ConfigSource::Path(named) if named == path))
    }
}

/// The value as a configuration that holds it at `path` and nothing else.
pub(super) fn nest_at_path(path: &str, node: ConfigNode) -> ConfigNode {
    path.rsplit('.').fold(node, |node, name| {
        let place = node.place.clone();
        ConfigNode { place, value: ConfigValue::Map(vec![(name.to_owned(), node)]) }
    })
}

/// Adds what one source says. `forced` is the format of files whatever their names.
fn read_source(source: &ConfigSource, forced: Option<ConfigFormat>, parsed: &mut Vec<ParsedSource>) {
    match source {
        ConfigSource::Path(path) if path.is_dir() => read_folder(path, forced, parsed),
        ConfigSource::Path(path) => match format_of(path, forced) {
            Some(format) => parsed.push(read_file(path, format)),
            None => parsed.push(refuse_file(
                path,
                "the name must end in .hcl or .json; for another name say -config-format=hcl or json",
            )),
        },
        ConfigSource::Fragment(text) => parsed.push(hcl::parse(text, "-hcl", ConfigFormat::Hcl)),
    }
}

/// The files of a folder in the order of their names; other files and folders within are passed over.
fn read_folder(folder: &Path, forced: Option<ConfigFormat>, parsed: &mut Vec<ParsedSource>) {
    let listed = fs::read_dir(folder)
        .and_then(|entries| entries.map(|entry| entry.map(|entry| entry.path())).collect::<Result<Vec<_>, _>>());
    let mut paths = match listed {
        Ok(paths) => paths,
        Err(error) => return parsed.push(refuse_file(folder, &format!("cannot be listed: {error}"))),
    };
    paths.sort();
    for path in paths.iter().filter(|path| !path.is_dir()) {
        if let Some(format) = format_of(path, forced) {
            parsed.push(read_file(path, format));
        }
    }
}

fn read_file(path: &Path, format: ConfigFormat) -> ParsedSource {
    let length = fs::metadata(path).map_or(0, |metadata| metadata.len());
    if length > FILE_BYTES_MAX {
        return refuse_file(
            path,
            &format!("is {length} bytes long; a configuration file has at most {FILE_BYTES_MAX}"),
        );
    }
    match fs::read(path).map(String::from_utf8) {
        Ok(Ok(text)) => hcl::parse(&text, &path.display().to_string(), format),
        Ok(Err(_)) => refuse_file(path, "is not UTF-8 text; save it in that encoding"),
        Err(error) => refuse_file(path, &format!("cannot be read: {error}")),
    }
}

fn format_of(path: &Path, forced: Option<ConfigFormat>) -> Option<ConfigFormat> {
    match path.extension().and_then(|extension| extension.to_str()) {
        _ if forced.is_some() => forced,
        Some("hcl") => Some(ConfigFormat::Hcl),
        Some("json") => Some(ConfigFormat::Json),
        _ => None,
    }
}

fn refuse_file(path: &Path, text: &str) -> ParsedSource {
    let place = SourceLocation { source: path.display().to_string().into(), line: 0, column: 0 };
    Err(Diagnostic { place, text: text.to_owned() })
}
