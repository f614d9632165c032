//! Configuration sources, in order: files and directories from the command line (a directory's files sorted by name),
//! the environment, `-hcl` fragments, and flags. The result of an enrollment in the data directory precedes them all,
//! and Consul's files precede the source that names them in `takeover.config`.

use std::fs;
use std::path::{Path, PathBuf};

use tribune_api::hcl::{self, ConfigFormat, ConfigNode, ConfigValue, Diagnostic, SourceLocation};
use tribune_os::{DOCUMENT_BYTES_MAX, decode_text, read_text_file};

use super::consul_files::{CONSUL_CONFIG_KEY, agent_token_source, shared_keys};
use super::file_name::{DirectoryFile, format_of};
use super::{Config, ConfigEnvironment, ConfigType as _};
use crate::data_dir::{ENROLLED_CONFIG_FILE, ENROLLMENT_DIR, locate};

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
pub(crate) type ParsedSource = Result<ConfigNode, Diagnostic>;

/// The sources that have been read so far, and a warning for each file that was skipped.
struct SourceReader {
    /// Overrides the format implied by file extensions.
    forced: Option<ConfigFormat>,
    parsed: Vec<ParsedSource>,
    warnings: Vec<Diagnostic>,
}

impl ConfigSources {
    /// Returns the sources that consist of these files and directories.
    pub fn of_paths(paths: &[PathBuf]) -> Self {
        Self { files: paths.iter().cloned().map(ConfigSource::Path).collect(), ..Self::default() }
    }

    /// Reads all sources. Errors are recorded in the returned configuration.
    pub(crate) fn read(&self) -> Config {
        if let Some(text) = &self.base {
            return self.read_over(Some(hcl::parse(text, ENROLLED_CONFIG_FILE, ConfigFormat::Hcl)));
        }
        let config = self.read_over(None);
        let configured = if self.is_dev { None } else { config.peek::<String>("data_dir").map(PathBuf::from) };
        let (data_dir, _) = locate(configured, None);
        let enrolled = data_dir.map(|dir| dir.join(ENROLLMENT_DIR).join(ENROLLED_CONFIG_FILE));
        match enrolled.filter(|file| file.exists()) {
            Some(file) => self.read_over(Some(read_file(&file, ConfigFormat::Hcl))),
            None => config,
        }
    }

    fn read_over(&self, enrolled: Option<ParsedSource>) -> Config {
        let has_enrolled = enrolled.is_some();
        let mut reader = SourceReader { forced: self.format, parsed: Vec::from_iter(enrolled), warnings: Vec::new() };
        if let Some(directory) = self.environment.directory.as_ref().filter(|it| !self.names_path(it)) {
            reader.read_directory(directory);
        }
        for path in self.named_paths() {
            reader.read_path(path);
        }
        reader.parsed.extend(self.environment.sources.iter().cloned());
        reader.parsed.extend(self.read_command_line());
        reader.insert_consul_files();

        let SourceReader { parsed, warnings, .. } = reader;
        let text_only = self.text_only;
        let refuses_faults = self.refuses_faults;
        let mut config =
            Config { text_only, has_enrolled, refuses_faults, warnings, ..Config::new(parsed, self.is_dev) };
        if let Some(default) = &self.default_data_dir {
            config.apply_image_data_dir(default);
        }
        config
    }

    /// Returns the files that [`ConfigSources::read`] would read now.
    pub(crate) fn file_paths(&self) -> Vec<PathBuf> {
        let is_read = |path: &PathBuf| matches!(DirectoryFile::of(path, self.format), DirectoryFile::Read(_));
        let expand = |path: &PathBuf| match list_dir(path) {
            Ok(paths) => paths.into_iter().filter(is_read).collect(),
            Err(_) => vec![path.clone()],
        };
        self.environment.directory.iter().chain(self.named_paths()).flat_map(expand).collect()
    }

    /// Returns the `-hcl` fragments, followed by the flags.
    pub(crate) fn read_command_line(&self) -> Vec<ParsedSource> {
        let mut parsed = Vec::new();
        for source in &self.files {
            if let ConfigSource::Fragment(text) = source {
                parsed.push(parse_inline(text.as_bytes(), "-hcl", ConfigFormat::Hcl));
            }
        }
        parsed.extend(self.flags.iter().map(|(path, node)| Ok(nest_at_path(path, node.clone()))));
        parsed
    }

    fn named_paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.files.iter().filter_map(|source| match source {
            ConfigSource::Path(path) => Some(path),
            ConfigSource::Fragment(_) => None,
        })
    }

    fn names_path(&self, path: &Path) -> bool {
        self.named_paths().any(|named| named == path)
    }
}

impl SourceReader {
    fn read_path(&mut self, path: &Path) {
        if path.is_dir() {
            return self.read_directory(path);
        }
        self.parsed.push(self.forced.map_or_else(|| parse_file(path), |format| read_file(path, format)));
    }

    /// Reads the files that each source names in `takeover.config`, and places them before it.
    fn insert_consul_files(&mut self) {
        for source in std::mem::take(&mut self.parsed) {
            let mut paths = Vec::<String>::new();
            for node in source.iter().flat_map(|source| source.find(CONSUL_CONFIG_KEY)) {
                // `check_keys` reports invalid values.
                let _ = paths.accept(&node.value);
            }
            let mut consul = Self { forced: None, parsed: Vec::new(), warnings: Vec::new() };
            for path in paths {
                consul.read_path(Path::new(&path));
            }
            self.warnings.append(&mut consul.warnings);
            self.parsed.extend(consul.parsed.iter().flatten().filter_map(agent_token_source).map(Ok));
            self.parsed.extend(consul.parsed.into_iter().map(|file| file.map(shared_keys)));
            self.parsed.push(source);
        }
    }

    /// Reads a directory's configuration files in name order, skipping other files and subdirectories.
    fn read_directory(&mut self, dir: &Path) {
        let paths = match list_dir(dir) {
            Ok(paths) => paths,
            Err(error) => return self.parsed.push(Err(about_file(dir, &format!("cannot be listed: {error}")))),
        };
        for path in &paths {
            match DirectoryFile::of(path, self.forced) {
                DirectoryFile::Read(format) => self.parsed.push(read_file(path, format)),
                DirectoryFile::Skipped(reason) => {
                    self.warnings.push(about_file(path, &format!("this file is skipped, because {reason}")));
                }
                DirectoryFile::Unrelated => {}
            }
        }
    }
}

/// Parses the configuration in an argument or a variable, which a shell may have filled from a file.
pub(super) fn parse_inline(bytes: &[u8], source: &str, format: ConfigFormat) -> ParsedSource {
    let text = decode_text(bytes).map_err(|error| about_file(Path::new(source), &error.to_string()))?;
    hcl::parse(&text, source, format)
}

/// Returns a configuration that contains only `node`, at `path`.
pub(super) fn nest_at_path(path: &str, node: ConfigNode) -> ConfigNode {
    path.rsplit('.').fold(node, |node, name| {
        let location = node.location.clone();
        ConfigNode { location, value: ConfigValue::Map(vec![(name.to_owned(), node)]) }
    })
}

/// Lists a directory in name order, without its subdirectories.
pub(crate) fn list_dir(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<Vec<_>, _>>()?;
    paths.retain(|path| !path.is_dir());
    paths.sort();
    Ok(paths)
}

/// Parses a file in the format that its name implies.
pub(crate) fn parse_file(path: &Path) -> ParsedSource {
    match format_of(path) {
        Some(format) => read_file(path, format),
        None if !path.exists() => read_file(path, ConfigFormat::Hcl),
        None => {
            Err(about_file(path, "the file name must end in .hcl or .json; otherwise pass -config-format=hcl or json"))
        }
    }
}

fn read_file(path: &Path, format: ConfigFormat) -> ParsedSource {
    let text = read_text_file(path, DOCUMENT_BYTES_MAX);
    let text = text.map_err(|error| about_file(path, &format!("cannot be read: {error}")))?;
    hcl::parse(&text, &path.display().to_string(), format)
}

fn about_file(path: &Path, text: &str) -> Diagnostic {
    SourceLocation { source: path.display().to_string().into(), line: 0, column: 0 }.diagnostic(text)
}
