//! A form that the user has submitted, with its uploaded files. A handler gets it only if it has this user's CSRF token.
//! Otherwise the user gets back what they typed.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::stream;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use multer::Multipart;
use tracing::debug;
use tribune_api::QueryParameters;
use tribune_api::query_parameters::PARAMETERS_MAX;

use crate::Site;
use crate::api::ApiFailure;
use crate::layout::error_page;
use crate::page_request::PageRequest;
use crate::session::Reader;

/// Maximum size of a form in MiB, which leaves room for an export of thousands of keys.
pub(crate) const FORM_MIB_MAX: usize = 32;
/// The same for a user who has not logged in although ACLs are enabled. It holds any one value of the default size.
const ANONYMOUS_FORM_MIB_MAX: usize = 2;

/// The fields whose text a user gets back from an expired form. None of them holds a token.
const TYPED_FIELDS: [&str; 6] = ["name", "description", "reason", "value", "rules", "keys"];

/// A form with a valid CSRF token. It may be URL-encoded or `multipart/form-data`, which uploads need.
#[derive(Debug)]
pub(crate) struct SubmittedForm {
    pub(crate) request: PageRequest,
    /// The text fields. Browsers submit every line break as CRLF.
    pub(crate) fields: QueryParameters,
    pub(crate) files: Vec<UploadedFile>,
}

/// A file that the user has chosen in a form.
#[derive(Debug)]
pub(crate) struct UploadedFile {
    /// The name of the form's field.
    pub(crate) field: String,
    pub(crate) contents: Bytes,
}

/// A form that no handler may act on.
#[derive(Debug)]
pub(crate) struct RejectedForm {
    pub(crate) request: PageRequest,
    page: Response,
}

impl IntoResponse for RejectedForm {
    fn into_response(self) -> Response {
        self.page
    }
}

impl FromRequest<Arc<Site>> for SubmittedForm {
    type Rejection = RejectedForm;

    async fn from_request(request: Request, site: &Arc<Site>) -> Result<Self, RejectedForm> {
        let (mut parts, body) = request.into_parts();
        let Ok(request) = PageRequest::from_request_parts(&mut parts, site).await;
        let content_type = parts.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let mut form = Self { request, fields: QueryParameters::default(), files: Vec::new() };

        let page = match form.read(content_type, body).await {
            Ok(()) if form.request.form_token.is_in(&form.fields) => return Ok(form),
            Ok(()) => {
                debug!("rejecting a form because its CSRF token is not this user's");
                let content = error_page::expired_form(&form.request, &form.typed_text());
                form.request.respond_with(StatusCode::CONFLICT, content).await
            }
            Err(failure) => form.request.respond(Err(failure)).await,
        };
        Err(RejectedForm { request: form.request, page })
    }
}

impl SubmittedForm {
    /// Returns the contents of the file in a field, or `None` if the user has chosen none.
    pub(crate) fn file(&self, field: &str) -> Option<&Bytes> {
        self.files.iter().find(|file| file.field == field).map(|file| &file.contents)
    }

    fn typed_text(&self) -> Vec<&str> {
        TYPED_FIELDS.iter().filter_map(|name| self.fields.get_non_empty(name)).collect()
    }

    async fn read(&mut self, content_type: &str, body: Body) -> Result<(), ApiFailure> {
        let body = read_body(&self.request, body).await?;
        match multer::parse_boundary(content_type) {
            Ok(boundary) => self.read_parts(body, boundary).await,
            Err(_) => {
                let text = str::from_utf8(&body).map_err(malformed)?;
                self.fields = QueryParameters::parse(text).map_err(|error| malformed(error.message))?;
                Ok(())
            }
        }
    }

    async fn read_parts(&mut self, body: Bytes, boundary: String) -> Result<(), ApiFailure> {
        let mut parts = Multipart::new(stream::iter([Ok::<_, multer::Error>(body)]), boundary);
        while let Some(part) = parts.next_field().await.map_err(malformed)? {
            if part.index() == PARAMETERS_MAX {
                return Err(malformed(format!("it has more than {PARAMETERS_MAX} fields")));
            }
            let field = part.name().unwrap_or_default().to_owned();
            let file_name = part.file_name().map(str::to_owned);
            let contents = part.bytes().await.map_err(malformed)?;
            match file_name.as_deref() {
                None => self.fields.push(&field, str::from_utf8(&contents).map_err(malformed)?),
                // A file field in which nothing was chosen is submitted with an empty name.
                Some("") => {}
                Some(_) => self.files.push(UploadedFile { field, contents }),
            }
        }
        Ok(())
    }
}

async fn read_body(request: &PageRequest, body: Body) -> Result<Bytes, ApiFailure> {
    let is_anonymous =
        request.api.login.is_none() && matches!(Reader::find(&request.own_api()).await, Reader::Anonymous);
    let (mib_max, advice) = if is_anonymous {
        (ANONYMOUS_FORM_MIB_MAX, "log in to send more")
    } else {
        (FORM_MIB_MAX, "use the command line for more")
    };
    axum::body::to_bytes(body, mib_max << 20).await.map_err(|_| {
        let text = format!("the form is incomplete or larger than {mib_max} MiB: {advice}");
        ApiFailure::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    })
}

fn malformed(reason: impl std::fmt::Display) -> ApiFailure {
    ApiFailure::new(StatusCode::BAD_REQUEST, format!("failed to read the form: {reason}"))
}
