//! Exporting a folder and importing keys, in the format and with the checks of `tribune kv export` and `kv import`.

use axum::response::Response;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use http::{HeaderValue, StatusCode};
use maud::{Html, html};
use tribune_api::kv::{ExportedKey, KvPair};
use tribune_api::kv_import::{FailedRequestOutcome, KvImport, KvImportError, KvImportTarget, parse_import};
use tribune_api::kv_replication::{KvCopyBody, KvReplicationBody};
use tribune_os::decode_text;

use super::key_list::key_list;
use crate::api::{ApiFailure, ApiSession, ApiTarget};
use crate::components::counted;
use crate::key::name::folder_link;
use crate::key::refusal;
use crate::key::store::{self, KeyOperation};
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, secure};
use crate::submitted_form::{FORM_MIB_MAX, SubmittedForm};

/// Exports all keys under a prefix as a JSON file.
pub(super) async fn export(request: PageRequest) -> Response {
    let prefix = request.query.get("prefix").unwrap_or_default();
    let entries = match store::read_all(&request.api, prefix).await {
        Ok(entries) => entries,
        Err(failure) => return request.respond(Err(failure)).await,
    };
    let keys: Vec<_> = entries.into_iter().map(ExportedKey::from).collect();
    let mut response = Response::new(serde_json::to_string_pretty(&keys).unwrap_or_default().into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let name = HeaderValue::from_static("attachment; filename=\"keys.json\"");
    response.headers_mut().insert(CONTENT_DISPOSITION, name);
    secure(response)
}

/// Renders the form, with `pasted` in its text area.
pub(super) fn form(request: &PageRequest, pasted: &str, cancel: &Html) -> Html {
    html! {
        form method="post" enctype="multipart/form-data" action=(request.link(&["kv-import"])) {
            (request.form_token.field())
            label { "File from Export or from tribune kv export" input type="file" name="file"; }
            label { "Or paste its JSON" textarea name="keys" rows="6" autofocus spellcheck="false" { "\n" (pasted) } }
            p.muted {
                "Keys get their full names from the JSON, and replace existing ones. For more than " (FORM_MIB_MAX)
                " MiB, use " code { "tribune kv import" } "."
            }
            div.buttons { button.danger { "Import and overwrite" } (cancel) }
        }
    }
}

/// Imports the keys, and shows which ones were written.
pub(super) async fn submit(submitted: SubmittedForm) -> Response {
    let request = &submitted.request;
    let mut import = KvImport::new(Vec::new());
    let outcome = match parse(&submitted) {
        Ok(entries) => {
            import = KvImport::new(entries);
            write(&mut import, &request.api).await.map_err(explain)
        }
        Err(reason) => Err(ApiFailure::new(StatusCode::BAD_REQUEST, reason)),
    };

    let path = html! { nav.path aria-label="Breadcrumb" { a rel="up" href=(folder_link(request, "")) { "Keys" } } };
    let written = key_list(request, "Written keys", import.written());
    let Err(failure) = outcome else {
        let title = format!("Imported {}", counted(import.written().len(), "key", "keys"));
        let back = html! { div.buttons { a.button.primary href=(folder_link(request, "")) { "Back to Keys" } } };
        let body = html! { (path) div.heading { h1 { (title) } (back) } (written) };
        return request.respond(Ok(Content::new(Tab::Keys, title, body))).await;
    };

    let cancel = html! { a.button href=(folder_link(request, "")) { "Cancel" } };
    let body = html! {
        (refusal::notice(&failure, &import.describe_progress()))
        div.panel.form.full { (form(request, submitted.fields.get("keys").unwrap_or_default(), &cancel)) }
        (written)
    };
    refusal::respond(request, &failure, path, "Import", body).await
}

fn parse(submitted: &SubmittedForm) -> Result<Vec<KvPair>, String> {
    let pasted = submitted.fields.get("keys").unwrap_or_default().trim();
    let bytes: &[u8] = match submitted.file("file") {
        Some(_) if !pasted.is_empty() => return Err("choose a file or paste the JSON, but not both".to_owned()),
        Some(file) => file,
        None if pasted.is_empty() => return Err("choose a file or paste the JSON".to_owned()),
        None => pasted.as_bytes(),
    };
    let text = decode_text(bytes).map_err(|error| format!("the file cannot be read: {error}"))?;
    parse_import(&text).map_err(|error| format!("this is not a valid export of keys: {error}"))
}

async fn write(import: &mut KvImport, api: &ApiSession) -> Result<(), KvImportError<ApiFailure>> {
    import.check(api).await?;
    while !import.write_next(api).await?.is_empty() {}
    Ok(())
}

fn explain(error: KvImportError<ApiFailure>) -> ApiFailure {
    let status = match &error {
        KvImportError::InvalidKey { .. } | KvImportError::ReadOnly { .. } => StatusCode::BAD_REQUEST,
        KvImportError::Denied(_) => StatusCode::FORBIDDEN,
        KvImportError::Check(cause) | KvImportError::Write { cause, .. } => cause.status,
    };
    ApiFailure::new(status, error.to_string())
}

impl KvImportTarget for ApiSession {
    type Error = ApiFailure;

    async fn authorize_writes(&self, entries: &[KvPair]) -> Result<Vec<bool>, ApiFailure> {
        let keys: Vec<_> = entries.iter().map(|entry| entry.key.as_str()).collect();
        store::authorize(self, "write", &keys).await
    }

    async fn list_copies(&self) -> Result<Vec<KvCopyBody>, ApiFailure> {
        let listed = self.get_current::<KvReplicationBody>(ApiTarget::new("/v1/tribune/kv-replication")).await?;
        Ok(listed.value.copies)
    }

    async fn write_one(&self, entry: &KvPair, only_at: Option<u64>) -> Result<(), ApiFailure> {
        store::put(self, entry, only_at).await.map(drop)
    }

    async fn write_all(&self, entries: &[KvPair]) -> Result<bool, ApiFailure> {
        let operations: Vec<_> = entries.iter().map(KeyOperation::Set).collect();
        store::transact(self, &operations).await.map(|()| true)
    }

    fn classify(failure: &ApiFailure) -> FailedRequestOutcome {
        match failure.status {
            StatusCode::TOO_MANY_REQUESTS => FailedRequestOutcome::NotDelivered,
            status if status.is_server_error() => FailedRequestOutcome::Unknown,
            _ => FailedRequestOutcome::Refused,
        }
    }
}
