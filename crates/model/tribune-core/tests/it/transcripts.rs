//! Runs the transcripts in `testdata`, each a list of steps (`> step`) with their expected output. They are the
//! readable specification of the core. `UPDATE=1 cargo test -p tribune-core` regenerates the output.

mod catalog_script;
mod check_script;
mod dns_script;
mod filter_script;
mod kv_script;
mod reconcile_script;
mod transcript;

#[test]
fn catalog() {
    transcript::run("catalog", catalog_script::CatalogScript::default);
}

#[test]
fn filter() {
    transcript::run("filter", filter_script::FilterScript::default);
}

#[test]
fn check() {
    transcript::run("check", check_script::CheckScript::default);
}

#[test]
fn reconcile() {
    transcript::run("reconcile", reconcile_script::ReconcileScript::default);
}

#[test]
fn dns() {
    transcript::run("dns", dns_script::DnsScript::default);
}

#[test]
fn kv() {
    transcript::run("kv", kv_script::KvScript::default);
}

#[test]
fn session() {
    transcript::run("session", kv_script::KvScript::default);
}

#[test]
fn txn() {
    transcript::run("txn", kv_script::KvScript::default);
}
