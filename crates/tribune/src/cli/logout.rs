//! `tribune logout`: destroys a token created by `tribune login`, and forgets it if it was remembered.

use std::process::ExitCode;

use anyhow::bail;
use tribune_client::Client;

use super::connection::{LoginFile, ScopeArguments, block_on, is_unknown_token};
use super::output::{CommandResult, error_text, replace_controls, succeed_with};

pub(super) fn run(scope: &ScopeArguments) -> CommandResult {
    let Some(file) = LoginFile::find() else { return destroy_request_token(scope) };
    let remembered = file.read();
    if scope.connection.has_token() {
        if matches!(remembered, Ok(Some(_))) {
            eprintln!("A flag or variable sets a token, so this ends that one, and not the remembered login.");
        }
        return destroy_request_token(scope);
    }
    let login = match remembered {
        Ok(Some(login)) => login,
        Ok(None) => return destroy_request_token(scope),
        Err(error) => {
            file.remove()?;
            bail!("Removed {}: {}. Its token remains valid until it expires", file.0.display(), error.root_cause());
        }
    };
    if !scope.connection.leads_to(&login)? {
        bail!("Your login is for {0}. To end it, run: tribune logout -http-addr={0}", login.address);
    }

    let datacenter = scope.datacenter().or(login.datacenter.as_deref());
    let client = scope.connection.config_with(&login).and_then(|config| Ok(Client::new(config)?));
    let destroyed = client.and_then(|client| {
        block_on(async {
            match client.log_out(datacenter).await {
                Err(error) if !is_unknown_token(&error) => bail!("{}", error_text(&error)),
                // An unknown token has already expired or been deleted.
                _ => Ok(()),
            }
        })
    });
    // Whoever logs out must not stay logged in because the servers are down.
    file.remove()?;
    if let Err(error) = destroyed {
        bail!(
            "Forgot the login, but could not destroy its token: {error:#}\nIt may be valid until it expires. An \
             administrator can run: tribune acl token delete -accessor-id={}",
            login.accessor
        );
    }
    succeed_with(format!("Logged out {} from {}.\n", replace_controls(&login.name), login.address))
}

fn destroy_request_token(scope: &ScopeArguments) -> CommandResult {
    let log_out = async |client: Client| client.log_out(scope.datacenter()).await;
    let destroyed = scope.connection.without_login().send("Error destroying token", log_out);
    if destroyed.is_err() && !scope.connection.has_token() {
        // Advice to use sudo would not help.
        bail!("You are not logged in, and no flag or variable sets a token");
    }
    destroyed.map(|()| ExitCode::SUCCESS)
}
