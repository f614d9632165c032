//! `invitation` and `invitation_file`, with which a host or a datacenter joins by itself.

use tribune_api::invitation::InvitationCode;
use tribune_core::acl::InvitedRole;
use tribune_os::{SECRET_FILE_BYTES_MAX, read_text_file};

use super::Settings;
use crate::config::{Config, SecretText};

const KEY: &str = "invitation";
const FILE_KEY: &str = "invitation_file";

/// Returns the configured invitation. An agent that has enrolled needs it only to return after it has left, so it can
/// then be deleted or expire.
pub(super) fn resolve_invitation(config: &mut Config) -> Option<InvitationCode> {
    let description = "the line from `tribune invite`, with which this host or its datacenter joins at its first start";
    let SecretText(text) = config.get(KEY, SecretText::default(), description);
    let file = config.get(FILE_KEY, None::<String>, "file that contains `invitation`");
    let (key, text) = match file {
        file if config.has_enrolled => {
            let text = file.and_then(|file| read_text_file(file, SECRET_FILE_BYTES_MAX).ok()).unwrap_or(text);
            return InvitationCode::parse(&text).ok().filter(|code| code.role == InvitedRole::Client);
        }
        Some(_) if !text.is_empty() => {
            config.refuse(FILE_KEY, "and invitation are mutually exclusive: keep one");
            return None;
        }
        Some(_) if config.text_only => return None,
        Some(file) => {
            let read = read_text_file(&file, SECRET_FILE_BYTES_MAX);
            (FILE_KEY, read.inspect_err(|error| config.refuse(FILE_KEY, &format!("{file}: {error}"))).ok()?)
        }
        None if text.is_empty() => return None,
        None => (KEY, text),
    };
    InvitationCode::parse(&text).inspect_err(|error| config.refuse(key, &format!("is invalid: {error}"))).ok()
}

/// Checks an invitation against the settings of an agent that already has a CA, and so does not enroll as a host.
pub(super) fn check_invitation(config: &mut Config, settings: &Settings) {
    if config.has_enrolled || settings.tls.files.is_none() {
        return;
    }
    let Some(code) = &settings.invitation else { return };
    let key = if config.is_written(FILE_KEY) { FILE_KEY } else { KEY };
    let InvitedRole::Datacenter { name, .. } = &code.role else {
        return config.warn(key, "has no effect, because ca_file is set: remove one of them");
    };

    let problem = if !settings.cluster.is_server() || settings.network.wan.is_none() {
        "is for a datacenter, and needs a server with a WAN port (ports.serf_wan)".to_owned()
    } else if *name != settings.datacenter {
        format!("is for datacenter {name}, but this is {}", settings.datacenter)
    } else if !settings.acl.enabled || !settings.federation.has_configured_primary {
        format!("needs acl.enabled = true and primary_datacenter = \"{}\"", code.datacenter)
    } else {
        return;
    };
    config.refuse(key, &problem);
}
