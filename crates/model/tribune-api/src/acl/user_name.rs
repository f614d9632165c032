//! The name under which the web UI and the command line greet whoever uses a token.

use super::TokenEntry;

impl TokenEntry {
    /// Returns the person who has logged in, or else the description or the accessor ID. A token that a person has only
    /// made is used by someone else, so it goes by its description.
    pub fn user_name(&self) -> &str {
        let person = self.origin.as_ref().and_then(|origin| origin.person.as_ref());
        if let Some(person) = person
            && !self.auth_method.is_empty()
        {
            return &person.name;
        }
        if self.description.is_empty() { &self.accessor_id } else { &self.description }
    }
}
