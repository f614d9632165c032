//! Files as people save and paste them. An ordinary file gives the same result as a clean one, and an ambiguous one
//! gives a message that names the cause, before anything is written.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::runtime::Runtime;
use tribune_agent::Daemon;

use crate::cli::CliOutput;
use crate::daemon;

/// Longer than a busy machine takes to elect a leader.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

const TOKEN: &str = "11111111-2222-4333-8444-555555555555";
const AGENT: &str = "data_dir = \"data\"\nbind_addr = \"127.0.0.1\"\n";

/// A directory in which commands run, with the management token of an in-process node.
struct Workplace {
    dir: TempDir,
    runtime: Runtime,
    daemon: Option<Daemon>,
    address: SocketAddr,
}

impl Workplace {
    fn start(more: &str) -> Self {
        // The default token, which has a space from pasting, authorizes the requests of `get` and `put`.
        let tokens = format!("initial_management = \"{TOKEN}\" default = \"{TOKEN} \"");
        let acl = format!("acl {{ enabled = true default_policy = \"deny\" tokens {{ {tokens} }} }}");
        let dir = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let daemon = runtime.block_on(daemon::start(&dir.path().join("node"), &format!("{acl} {more}"))).unwrap();
        let place = Self { dir, runtime, address: daemon.http_addresses[0], daemon: Some(daemon) };
        place.wait_for_service("consul");
        place
    }

    fn wait_for_service(&self, name: &str) {
        let started = Instant::now();
        while !self.runtime.block_on(daemon::get(self.address, "/v1/catalog/services")).contains(&format!("{name:?}")) {
            assert!(started.elapsed() < TEST_TIMEOUT, "{name} is not in the catalog");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn get(&self, path: &str) -> serde_json::Value {
        self.runtime.block_on(daemon::json(self.address, path))
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tribune"));
        command.args(line.split(' ')).env("CONSUL_HTTP_ADDR", self.address.to_string());
        command.current_dir(&self.dir).env("CONSUL_HTTP_TOKEN", TOKEN).stdin(Stdio::null());
        command
    }

    /// Runs a command, and checks its exit code and that it prints each of `parts`.
    fn check(&self, line: &str, code: i32, parts: &[&str]) -> CliOutput {
        let output = CliOutput::from(self.command(line).output().unwrap());
        let has_parts = parts.iter().all(|part| output.out.contains(part) || output.err.contains(part));
        assert!(output.code == code && has_parts, "{line}: {output:?}");
        output
    }

    fn pipe(&self, input: &[u8], line: &str) -> CliOutput {
        let mut command = self.command(line);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        child.wait_with_output().unwrap().into()
    }
}

impl Drop for Workplace {
    fn drop(&mut self) {
        if let Some(daemon) = self.daemon.take() {
            self.runtime.block_on(daemon.stop(false));
        }
    }
}

/// Returns the text with CRLF and a byte order mark, in UTF-8 and in both kinds of UTF-16.
fn as_saved_on_windows(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"));
    let little_endian = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big_endian = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    [text.into_bytes(), little_endian, big_endian]
}

#[test]
fn every_kind_of_text_is_read_as_windows_saves_it() {
    let place = Workplace::start("");
    place.check("tls ca create", 0, &[]);
    let authority = fs::read_to_string(place.dir.path().join("consul-agent-ca.pem")).unwrap();
    place.write("agent.hcl", AGENT);
    place.write("tls.hcl", "tls { defaults { ca_file = \"file\" } }");
    place.write("backup", "tribune backup 1\n");
    let secret = format!("{}=", "A".repeat(43));
    for (text, line, code, expected) in [
        (AGENT, "validate -config-format=hcl file", 0, "is valid"),
        ("service { name = \"web\" }", "services register file", 0, "Registered service: web"),
        (r#"[{"key": "é", "value": "MQ=="}]"#, "kv import @file", 0, "Imported: é"),
        ("MT\nAw", "kv put -base64 a @file", 0, "Success"),
        ("operator = \"read\"", "acl lint file", 0, ""),
        (TOKEN, "kv put -token-file=file a 1", 0, "Success"),
        (TOKEN, "xds bootstrap -token-file=file", 0, &format!("\"{TOKEN}\"")),
        (&secret, "backup verify -secret-file=file backup", 1, "the backup is damaged"),
        (&authority, "validate agent.hcl tls.hcl", 0, "is valid"),
        (&authority, "tls cert create -client -ca=file", 0, "Saved"),
    ] {
        for bytes in as_saved_on_windows(text) {
            place.write("file", bytes);
            place.check(line, code, &[expected]);
        }
    }
}

#[test]
fn the_value_of_a_key_stays_unchanged() {
    let place = Workplace::start("");
    for bytes in as_saved_on_windows("é") {
        place.write("file", &bytes);
        place.check("kv put a @file", 0, &[]);
        assert_eq!(place.command("kv get a").output().unwrap().stdout, [bytes, b"\n".to_vec()].concat());
    }
}

#[test]
fn a_huge_file_is_refused_by_every_command() {
    let place = Workplace::start("");
    let huge = place.dir.path().join("huge.hcl");
    File::create(&huge).unwrap().set_len(800 << 20).unwrap();
    place.write("secret", format!("{}=", "A".repeat(43)));
    place.write("invited.hcl", format!("{AGENT} invitation_file = \"huge.hcl\""));
    for line in [
        "validate huge.hcl",
        "validate invited.hcl",
        "services register huge.hcl",
        "services deregister huge.hcl",
        "config write huge.hcl",
        "kv put a @huge.hcl",
        "kv put -base64 a @huge.hcl",
        "kv import @huge.hcl",
        "kv get -token-file=huge.hcl a",
        "kv get -ca-file=huge.hcl a",
        "kv get -client-cert=huge.hcl a",
        "acl lint huge.hcl",
        "acl bootstrap huge.hcl",
        "acl policy create -name=p -rules=@huge.hcl",
        "acl token create -templated-policy-file=huge.hcl",
        "acl auth-method create -name=m -type=jwt -config=@huge.hcl",
        "login -method=m -token-sink-file=sink -bearer-token-file=huge.hcl",
        "xds bootstrap -token-file=huge.hcl",
        "tls cert create -client -ca=huge.hcl",
        "join -invite-file=huge.hcl",
        "backup verify -secret-file=huge.hcl secret",
    ] {
        place.check(line, 1, &["larger than the limit"]);
    }
    for command in ["restore", "inspect", "decode"] {
        place.check(&format!("snapshot {command} huge.hcl"), 1, &["Error verifying snapshot", "invalid header"]);
    }
    place.check("backup verify -secret-file=secret huge.hcl", 1, &["not written by `tribune backup save`"]);

    let from_stdin = CliOutput::from(place.command("kv put a -").stdin(File::open(huge).unwrap()).output().unwrap());
    assert!(from_stdin.err.contains("larger than the limit"), "{from_stdin:?}");
}

#[test]
fn a_directory_reports_skipped_and_overridden_files() {
    let place = Workplace::start("");
    place.write("conf/AGENT.HCL", AGENT);
    for name in ["._agent.hcl", "web.hcl~", "web.hcl.bak", ".web.hcl.swp", "web.hcl.dpkg-old", "ca.pem"] {
        place.write(&format!("conf/{name}"), b"\0\x05\x16\xb0");
    }
    std::os::unix::fs::symlink("root@host.1:1", place.dir.path().join("conf/.#agent.hcl")).unwrap();
    assert_eq!(place.check("validate conf", 0, &[]).err, "");

    place.write("conf/api.hcl.txt", "");
    place.write("conf/.db.hcl", "");
    place.write("conf/web.hcl", "service { name = \"web\" port = 2 }");
    place.write("conf/web.old.hcl", "service { name = \"web\" port = 1 }");
    let twice = "web.old.hcl:1:1: service \"web\" is also defined at conf/web.hcl:1:1, and this later definition wins";
    place.check("validate conf", 0, &["api.hcl.txt: this file is skipped", ".db.hcl: this file is skipped", twice]);
}

#[test]
fn an_invalid_import_writes_nothing() {
    let place = Workplace::start("");
    let oversized = format!(r#"{{"key": "b", "value": "{}"}}"#, "A".repeat(800_000));
    for (entry, reason) in [
        (r#"{"key": "b", "vaule": "MQ=="}"#, "unknown field \"vaule\""),
        (r#"{"key": "b", "value": "plain text"}"#, "base64"),
        (r#"{"key": "b//c", "value": "MQ=="}"#, "Invalid key"),
        (&oversized, "kv_max_value_size"),
    ] {
        place.write("keys", format!(r#"[{{"key": "a", "value": "MQ=="}}, {entry}]"#));
        place.check("kv import @keys", 1, &[reason]);
        place.check("kv get a", 1, &["No key exists"]);
    }
    place.write("keys", r#"[{"key": "a", "value": "MT\nAw\n"}]"#);
    place.check("kv import @keys", 0, &[]);
    assert_eq!(place.check("kv get a", 0, &[]).out, "100\n");
}

#[test]
fn an_import_with_a_denied_key_writes_nothing() {
    let place = Workplace::start("");
    place.write("rules", r#"key_prefix "team/" { policy = "write" }"#);
    place.check("acl policy create -name=team -rules=@rules", 0, &[]);
    let token = place.check("acl token create -policy-name=team -format=json", 0, &[]).out;
    place.write("token", serde_json::from_str::<serde_json::Value>(&token).unwrap()["SecretID"].as_str().unwrap());

    let allowed: Vec<_> = (0..70).map(|number| format!(r#"{{"key": "team/{number}", "value": "MQ=="}}"#)).collect();
    place.write("keys", format!(r#"[{}, {{"key": "other"}}]"#, allowed.join(",")));
    place.check("kv import -token-file=token @keys", 1, &["may not write \"other\"", "Nothing was written."]);
    place.check("kv get team/0", 1, &["No key exists"]);
    let imported = place.check("kv import -token-file=token -prefix=team @keys", 0, &["Imported: team/other\n"]);
    assert_eq!(imported.out.lines().count(), 71);
}

#[test]
fn a_token_is_trimmed_and_never_replaced_by_another() {
    let place = Workplace::start(&format!("service {{ name = \"web\" token = \"{TOKEN} \" }}"));
    place.wait_for_service("web");
    for token in [format!("{TOKEN}\r"), format!("\u{feff}{TOKEN}")] {
        let output = place.command("kv put a 1").env("CONSUL_HTTP_TOKEN", token).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    place.write("empty", "\n");
    place.check("acl why -token-file=empty acl:write", 1, &["the file is empty"]);
    place.check("xds bootstrap -token-file=empty", 1, &["the file is empty"]);
}

#[test]
fn services_register_uses_the_whole_file_or_nothing() {
    let place = Workplace::start("");
    let web = "service { name = \"web\" check { ttl = \"1h\" } }";
    for (text, reason) in [
        (String::new(), "defines no service"),
        (r#"{"Name": "web", "Port": 8080}"#.to_owned(), "a file needs `service` around these fields"),
        (format!("{web} service {{ name = \"api\" check {{ ttl = 30 }} }}"), "TTL needs a unit"),
        (format!("{web} service {{ name = \"api\" check {{ tcp = \"127.0.0.1:1\" }} }}"), "Interval must be > 0"),
        (format!("{web} check {{ name = \"c\" ttl = \"1h\" service_id = \"wbe\" }}"), "service_id \"wbe\""),
        (format!("{web} check {{ name = \"c\" ttl = \"1h\" }}"), "a check of the node"),
    ] {
        place.write("web.hcl", text);
        place.check("services register web.hcl", 1, &[reason]);
        assert!(place.get("/v1/agent/services").get("web").is_none());
    }

    let text = format!("{web} check {{ name = \"queue\" ttl = \"1h\" service_id = \"web\" }}");
    assert_eq!(place.pipe(text.as_bytes(), "services register -").out, "Registered service: web\n");
    let checks = place.get("/v1/agent/checks");
    assert_eq!([&checks["service:web"]["ServiceID"], &checks["queue"]["ServiceID"]], ["web", "web"], "{checks}");
}

#[test]
fn acl_commands_explain_likely_mistakes() {
    let place = Workplace::start("");
    place.write("rules", "servce \"web\" { policy = \"write\" }\nservice \"shop-*\" { policy = \"write\" }");
    let warnings = ["did you mean \"service\"?", "did you mean service_prefix \"shop-\"?"];
    place.check("acl lint rules", 1, &warnings);
    place.check("acl policy create -name=p -rules=@rules", 0, &warnings);
    place.check("acl policy update -name=p -rules=@rules", 0, &warnings);
    place.check("acl token create -service-identity=Web", 1, &["must be in lower case"]);
    place.check("acl token create -service-identity=web -expires-ttl=30d", 0, &["Expiration Time"]);

    place.write("jwt", r#"{"ClockSkewLeeway": 30}"#);
    place.check("acl auth-method create -name=m -type=jwt -config=@jwt", 1, &["ClockSkewLeeway needs a unit"]);

    // A client that copies a file into its request sends the byte order mark too.
    let policy = r#"{"Name": "marked", "Rules": "\ufeffoperator = \"read\""}"#;
    let response = place.runtime.block_on(daemon::put(place.address, "/v1/acl/policy", policy));
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[test]
fn archives_are_recognized_and_read_from_a_pipe() {
    let place = Workplace::start("");
    place.check("kv put a 1", 0, &[]);
    let snapshot = place.command("snapshot save -").output().unwrap().stdout;
    for line in ["snapshot inspect -", "snapshot inspect -kvdetails -", "snapshot decode -", "snapshot restore -"] {
        let output = place.pipe(&snapshot, line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
    }

    let backup = "tribune backup 1\ntruncated";
    place.write("backup", backup);
    for command in ["restore", "inspect", "decode"] {
        place.check(&format!("snapshot {command} backup"), 1, &["this is a backup", "-secret-file"]);
    }
    place.write("secret", format!("{}=", "A".repeat(43)));
    let verified = place.pipe(backup.as_bytes(), "backup verify -secret-file=secret -");
    assert!(verified.err.contains("the backup is damaged"), "{verified:?}");
    place.check("backup verify -secret-file=- -", 1, &["cannot both come from standard input"]);
}
