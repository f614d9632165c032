//! Configuration sources, in order: files and directories from the command line (a directory's files sorted by name),
//! the environment, `-hcl` fragments, and flags. The result of an enrollment in the data directory precedes them all.

use std::fs;
use std::path::{Path, PathBuf};

use tribune_api::hcl::{self, ConfigFormat, ConfigNode, ConfigValue, Diagnostic, SourceLocation};

use super::{Config, ConfigEnvironment};
use crate::data_dir::{ENROLLED_CONFIG_FILE, ENROLLMENT_DIR, locate};

/// Maximum size of a configuration file, enough for 10,000 service definitions. A larger file is probably a mistake,
/// such as a log file in a configuration directory.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// A source named on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigSource {
    /// `-config-file`. As in Consul, it may also be a directory.
    Path(PathBuf),
    /// `-hcl`.
    Fragment(String),
}

/// The sources of a configuration, retained for reloads.
#[derive(Debug, Clone, Default)]
pub struct ConfigSources {
    /// HCL text that takes the place of the result of an enrollment, to validate it before it is written.
    pub base: Option<String>,
    /// Files, directories and fragments in command-line order. Fragments are read after all files.
    pub files: Vec<ConfigSource>,
    /// Configuration from environment variables.
    pub environment: ConfigEnvironment,
    /// Format of all files, regardless of extension (`-config-format`).
    pub format: Option<ConfigFormat>,
    /// Keys set by flags, which override all other sources.
    pub flags: Vec<(String, ConfigNode)>,
    /// The container image's default for `data_dir`.
    pub default_data_dir: Option<String>,
    /// Whether the defaults are those of `-dev`.
    pub is_dev: bool,
    /// Whether to skip loading referenced certificates (`validate -text-only`).
    pub text_only: bool,
    /// Whether invalid definitions and rejected certificates are errors instead of warnings (`validate`).
    pub refuses_faults: bool,
}

/// A parsed source, or the error from reading it.
pub(super) type ParsedSource = Result<ConfigNode, Diagnostic>;

impl ConfigSources {
    /// Reads all sources. Errors are recorded in the returned configuration.
    pub(crate) fn read(&self) -> Config {
        if let Some(text) = &self.base {
            return self.read_over(Some(hcl::parse(text, ENROLLED_CONFIG_FILE, ConfigFormat::Hcl)));
        }
        let config = self.read_over(None);
        let (data_dir, _) = locate(config.peek::<String>("data_dir").filter(|_| !self.is_dev).map(PathBuf::from), None);
        let enrolled = data_dir.map(|dir| dir.join(ENROLLMENT_DIR).join(ENROLLED_CONFIG_FILE));
        match enrolled.filter(|file| file.exists()) {
            Some(file) => self.read_over(Some(read_file(&file, ConfigFormat::Hcl))),
            None => config,
        }
    }

    fn read_over(&self, enrolled: Option<ParsedSource>) -> Config {
        let is_fragment = |source: &&ConfigSource| matches!(source, ConfigSource::Fragment(_));
        let (last, first): (Vec<_>, Vec<_>) = self.files.iter().partition(is_fragment);
        let has_enrolled = enrolled.is_some();
        let mut parsed = Vec::from_iter(enrolled);
        if let Some(directory) = self.environment.directory.as_ref().filter(|it| !self.names_path(it)) {
            read_config_dir(directory, self.format, &mut parsed);
        }
        first.into_iter().for_each(|source| read_source(source, self.format, &mut parsed));
        parsed.extend(self.environment.sources.iter().cloned());
        last.into_iter().for_each(|source| read_source(source, self.format, &mut parsed));
        parsed.extend(self.flags.iter().map(|(path, node)| Ok(nest_at_path(path, node.clone()))));
        let text_only = self.text_only;
        let refuses_faults = self.refuses_faults;
        let mut config = Config { text_only, has_enrolled, refuses_faults, ..Config::new(parsed, self.is_dev) };
        if let Some(default) = &self.default_data_dir {
            config.apply_image_data_dir(default);
        }
        config
    }

    /// Returns the files that [`ConfigSources::read`] would read now.
    pub(crate) fn file_paths(&self) -> Vec<PathBuf> {
        let named = self.files.iter().filter_map(|source| match source {
            ConfigSource::Path(path) => Some(path),
            ConfigSource::Fragment(_) => None,
        });
        let expand = |path: &PathBuf| match list_dir(path) {
            Ok(paths) => paths.into_iter().filter(|path| format_of(path, self.format).is_some()).collect(),
            Err(_) => vec![path.clone()],
        };
        self.environment.directory.iter().chain(named).flat_map(expand).collect()
    }

    fn names_path(&self, path: &Path) -> bool {
        self.files.iter().any(|source| matches!(source, ConfigSource::Path(named) if named == path))
    }
}

/// Returns a configuration that contains only `node`, at `path`.
pub(super) fn nest_at_path(path: &str, node: ConfigNode) -> ConfigNode {
    path.rsplit('.').fold(node, |node, name| {
        let location = node.location.clone();
        ConfigNode { location, value: ConfigValue::Map(vec![(name.to_owned(), node)]) }
    })
}

/// Parses one source into `parsed`. `forced` overrides the format implied by file extensions.
fn read_source(source: &ConfigSource, forced: Option<ConfigFormat>, parsed: &mut Vec<ParsedSource>) {
    match source {
        ConfigSource::Path(path) if path.is_dir() => read_config_dir(path, forced, parsed),
        ConfigSource::Path(path) => match format_of(path, forced) {
            Some(format) => parsed.push(read_file(path, format)),
            None => parsed.push(refuse_file(
                path,
                "the file name must end in .hcl or .json; otherwise pass -config-format=hcl or json",
            )),
        },
        ConfigSource::Fragment(text) => parsed.push(hcl::parse(text, "-hcl", ConfigFormat::Hcl)),
    }
}

/// Reads a directory's configuration files in name order, skipping other files and subdirectories.
fn read_config_dir(dir: &Path, forced: Option<ConfigFormat>, parsed: &mut Vec<ParsedSource>) {
    let paths = match list_dir(dir) {
        Ok(paths) => paths,
        Err(error) => return parsed.push(refuse_file(dir, &format!("cannot be listed: {error}"))),
    };
    for path in &paths {
        if let Some(format) = format_of(path, forced) {
            parsed.push(read_file(path, format));
        }
    }
}

/// Lists a directory in name order, without its subdirectories.
pub(crate) fn list_dir(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<Vec<_>, _>>()?;
    paths.retain(|path| !path.is_dir());
    paths.sort();
    Ok(paths)
}

fn read_file(path: &Path, format: ConfigFormat) -> ParsedSource {
    let length = fs::metadata(path).map_or(0, |metadata| metadata.len());
    if length > FILE_BYTES_MAX {
        return refuse_file(
            path,
            &format!("is {length} bytes long; the limit for a configuration file is {FILE_BYTES_MAX}"),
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
    let location = SourceLocation { source: path.display().to_string().into(), line: 0, column: 0 };
    Err(Diagnostic { location, text: text.to_owned() })
}
