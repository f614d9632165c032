//! The flow of edit, review and save that keys, policies and roles share. Each of them implements [`EditDraft`].
//!
//! ```text
//!                     ┌──────┐ Review changes, or Save after a further edit or someone else's change
//!                     ▼      │
//!   editor ────────▶ review ─┴── Save ──▶ the object's page
//!     ▲                │
//!     └────────────────┘ a failure, with the draft and the reason
//! ```
//!
//! Each page is one form that holds the whole draft, and the version of the object that the draft is based on. The
//! agent keeps nothing between two steps.

pub(crate) mod line_ending;
pub(crate) mod text_draft;

use std::hash::{DefaultHasher, Hash, Hasher};

use axum::response::Response;
use maud::{Html, html};
use tracing::debug;
use tribune_api::query_parameters::PercentEncoded;

use crate::api::ApiFailure;
use crate::components::Condition;
use crate::layout::Content;
use crate::page_request::{PageRequest, see_other};
use crate::submitted_form::SubmittedForm;

/// The name of the URL parameter and of the form field with the version that a draft is based on.
const VERSION: &str = "version";
/// The version of an object that does not exist, as in a check-and-set of a key.
pub(crate) const ABSENT_VERSION: &str = "0";

/// The contents of an object as a user edits them. The default is the draft of a new object.
pub(crate) trait EditDraft: Default {
    /// What the object is called in a sentence.
    const NOUN: &'static str;
    /// Whether every change is reviewed. Otherwise, only one that conflicts with someone else's is.
    const IS_ALWAYS_REVIEWED: bool;
    /// What saving does after someone else has deleted the object.
    const RECREATION: &'static str;

    /// Reads the page's object, or returns `None` if it does not exist.
    async fn load(request: &PageRequest) -> Result<Option<StoredObject<Self>>, ApiFailure>;

    /// Reads the fields that [`Self::fields`] renders.
    fn from_form(form: &SubmittedForm) -> Result<Self, ApiFailure>;

    /// Takes from the stored object what the form does not carry.
    fn inherit(&mut self, stored: &Self);

    /// Returns bytes that are equal for two drafts exactly if saving them has the same result.
    fn contents(&self) -> Vec<u8>;

    /// Renders the inputs. This cannot fail, because the page may hold the only copy of the draft.
    async fn fields(&self, request: &PageRequest, step: EditStep) -> Html;

    /// Renders what saving would change. Fails if the draft is invalid.
    async fn review(&self, request: &PageRequest, stored: Option<&Self>) -> Result<Html, ApiFailure>;

    /// Replaces the object at `version`. Returns the URL of its page, or `None` if it has another version by now.
    async fn write(&self, request: &PageRequest, version: &str) -> Result<Option<String>, ApiFailure>;

    /// Returns where the form leads.
    fn links(request: &PageRequest) -> EditorLinks;

    /// Puts the form on a page.
    fn page(&self, request: &PageRequest, step: EditStep, form: Html) -> Content;
}

/// An object as the servers have it.
#[derive(Debug)]
pub(crate) struct StoredObject<D> {
    /// Changes whenever the object does.
    pub(crate) version: String,
    pub(crate) draft: D,
}

/// The pages of the flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EditStep {
    Edit,
    Review,
}

/// The URLs that an editor leads to.
#[derive(Debug)]
pub(crate) struct EditorLinks {
    /// Where the form is submitted.
    pub(crate) action: String,
    /// The object's page, or its list if it is new.
    pub(crate) back: String,
}

/// The result of a submission that has not failed.
enum SubmissionOutcome {
    /// The servers have the draft. Holds the URL of the object's page.
    Saved(String),
    /// The user has to look at this form first.
    Review(Html),
}

/// Why a submission returns to the editor.
enum SubmissionFailure {
    NotSaved(ApiFailure),
    /// The write was sent, and may have taken effect.
    Unconfirmed(ApiFailure),
}

impl From<ApiFailure> for SubmissionFailure {
    fn from(failure: ApiFailure) -> Self {
        Self::NotSaved(failure)
    }
}

/// Responds with the editor of the page's object.
pub(crate) async fn open<D: EditDraft>(request: &PageRequest) -> Result<Response, ApiFailure> {
    let stored = D::load(request).await?;
    let version = version_of(stored.as_ref()).to_owned();
    let Some(base) = base_version(request) else { return Ok(see_other(&editor_link(request, &version))) };

    let notice = html! {
        @if base != version {
            (warning(html! {
                strong { "This " (D::NOUN) " was " (concurrent_change(base, &version)) " after you opened the editor. " }
                "Your edit will be reviewed against the present state. "
                a href=(editor_link(request, &version)) { "Start over" }
            }))
        }
    };
    let draft = stored.map(|stored| stored.draft).unwrap_or_default();
    Ok(respond_with_editor(request, &draft, Some(base), notice).await)
}

/// Responds with the editor of an object whose ID the servers will choose, so that no one else can create it.
pub(crate) async fn open_new<D: EditDraft>(request: &PageRequest) -> Response {
    respond_with_editor(request, &D::default(), Some(ABSENT_VERSION), html! {}).await
}

/// Returns the version that the editor at this URL was first opened for.
///
/// After Back, a browser loads the page anew and puts back what the user had typed, but not the hidden fields. Only the
/// URL still says which version that text is based on.
pub(crate) fn base_version(request: &PageRequest) -> Option<&str> {
    request.query.get(VERSION)
}

/// Returns the URL of the editor for a version of the page's object.
pub(crate) fn editor_link(request: &PageRequest, version: &str) -> String {
    format!("{}?edit&{VERSION}={}", request.path, PercentEncoded(version))
}

/// Saves a submitted draft, shows its review, or returns to the editor with the reason why neither is possible.
pub(crate) async fn submit<D: EditDraft>(form: &SubmittedForm) -> Response {
    let request = &form.request;
    let mut draft = match D::from_form(form) {
        Ok(draft) => draft,
        Err(failure) => return request.respond(Err(failure)).await,
    };

    match advance(form, &mut draft).await {
        Ok(SubmissionOutcome::Saved(link)) => see_other(&link),
        Ok(SubmissionOutcome::Review(review)) => {
            request.respond(Ok(draft.page(request, EditStep::Review, review))).await
        }
        Err(failure) => respond_with_editor(request, &draft, form.fields.get(VERSION), failure.notice()).await,
    }
}

async fn advance<D: EditDraft>(form: &SubmittedForm, draft: &mut D) -> Result<SubmissionOutcome, SubmissionFailure> {
    let SubmittedForm { request, fields, .. } = form;
    let mut stored = D::load(request).await?;
    if let Some(stored) = &stored {
        draft.inherit(&stored.draft);
    }

    // A form that restores an earlier value has no version, and so always leads to a review.
    let base = fields.get(VERSION);
    let wants_save = fields.has_flag("confirmed");
    let is_reviewed = match fields.get("reviewed") {
        Some(reviewed) => reviewed == fingerprint(draft),
        None => !D::IS_ALWAYS_REVIEWED,
    };

    let version = version_of(stored.as_ref());
    if wants_save && is_reviewed && base == Some(version) {
        if let Some(link) = draft.write(request, version).await.map_err(SubmissionFailure::of_write)? {
            return Ok(SubmissionOutcome::Saved(link));
        }
        stored = D::load(request).await?;
    }

    // If an earlier submission of this form has taken effect, the other version is the user's own.
    let is_stored = stored.as_ref().is_some_and(|stored| stored.draft.contents() == draft.contents());
    if wants_save && is_stored {
        return Ok(SubmissionOutcome::Saved(D::links(request).back));
    }

    let version = version_of(stored.as_ref());
    debug!(object = D::NOUN, base, version, wants_save, is_reviewed, "showing the review of an edit");
    let changes = draft.review(request, stored.as_ref().map(|stored| &stored.draft)).await?;
    let notice = match base {
        Some(base) if base != version && !is_stored => conflict_notice::<D>(base, version),
        _ if wants_save && !is_reviewed => warning(html! {
            strong { "Not saved yet. " } "You have edited the " (D::NOUN) " since the last review. Check the new changes, and save again."
        }),
        _ => html! {},
    };
    Ok(SubmissionOutcome::Review(review_form(request, draft, version, html! { (notice) (changes) }).await))
}

impl SubmissionFailure {
    fn of_write(failure: ApiFailure) -> Self {
        if failure.status.is_server_error() { Self::Unconfirmed(failure) } else { Self::NotSaved(failure) }
    }

    fn notice(&self) -> Html {
        let (summary, failure) = match self {
            Self::NotSaved(failure) => ("Not saved: ", failure),
            Self::Unconfirmed(failure) => ("The servers did not confirm the save: ", failure),
        };
        html! {
            (unsaved_marker())
            p.notice.bad role="alert" {
                (Condition::Critical.sign()) strong { (summary) } (failure.text.trim_end().trim_end_matches('.'))
                ". Your edit is kept below"
                // The same request would meet the same refusal.
                @if failure.status.is_server_error() { ", and it is safe to try again" } "."
            }
        }
    }
}

/// Marks a page that holds a submitted draft. Its inputs look untouched, but `forms.js` must warn before it is left.
pub(crate) fn unsaved_marker() -> Html {
    html! { span hidden data-unsaved {} }
}

/// Renders a warning above the changes of a review.
pub(crate) fn warning(text: Html) -> Html {
    html! { p.notice.warn role="alert" { (Condition::Warning.sign()) (text) } }
}

fn conflict_notice<D: EditDraft>(base: &str, version: &str) -> Html {
    warning(html! {
        strong { "This " (D::NOUN) " was " (concurrent_change(base, version)) " while you were editing it. " }
        @if version == ABSENT_VERSION { (D::RECREATION) } @else {
            "The diff below is against the present state, so saving undoes whatever it shows as removed. "
            "To keep that, merge it under “Continue editing”."
        }
    })
}

/// Returns what has happened to an object between two versions, as a participle.
fn concurrent_change(base: &str, version: &str) -> &'static str {
    match (base, version) {
        (ABSENT_VERSION, _) => "created",
        (_, ABSENT_VERSION) => "deleted",
        _ => "modified",
    }
}

async fn respond_with_editor<D: EditDraft>(
    request: &PageRequest,
    draft: &D,
    base: Option<&str>,
    notice: Html,
) -> Response {
    let body = html! {
        (notice)
        (draft.fields(request, EditStep::Edit).await)
        div.buttons {
            @if D::IS_ALWAYS_REVIEWED { button.primary { "Review changes" } }
            @else if base == Some(ABSENT_VERSION) { (save_button(&format!("Create {}", D::NOUN))) }
            @else { (save_button("Save")) }
            (cancel_link::<D>(request))
        }
    };
    request.respond(Ok(draft.page(request, EditStep::Edit, form::<D>(request, base, body)))).await
}

/// Renders the review. Save submits the inputs under "Continue editing", so it can neither skip nor lose them.
async fn review_form<D: EditDraft>(request: &PageRequest, draft: &D, version: &str, changes: Html) -> Html {
    let body = html! {
        input type="hidden" name="reviewed" value=(fingerprint(draft));
        (unsaved_marker())
        (changes)
        div.buttons { (save_button("Save")) (cancel_link::<D>(request)) }
        details {
            summary { "Continue editing" }
            div.fields {
                (draft.fields(request, EditStep::Review).await)
                div.buttons { button { "Review changes" } }
            }
        }
    };
    form::<D>(request, Some(version), body)
}

fn form<D: EditDraft>(request: &PageRequest, version: Option<&str>, body: Html) -> Html {
    html! {
        form.panel.form.editor method="post" enctype="multipart/form-data" action=(D::links(request).action) {
            (request.form_token.field())
            @if let Some(version) = version { input type="hidden" name=(VERSION) value=(version); }
            (body)
        }
    }
}

fn save_button(label: &str) -> Html {
    html! { button.primary name="confirmed" value="1" { (label) } }
}

fn cancel_link<D: EditDraft>(request: &PageRequest) -> Html {
    html! { a.button href=(D::links(request).back) { "Cancel" } }
}

fn version_of<D>(stored: Option<&StoredObject<D>>) -> &str {
    stored.map_or(ABSENT_VERSION, |stored| &stored.version)
}

/// Identifies the draft that a review shows. It guards against mistakes only, so the hash need not be cryptographic.
fn fingerprint(draft: &impl EditDraft) -> String {
    let mut hasher = DefaultHasher::new();
    draft.contents().hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}
