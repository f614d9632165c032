//! Forms survive an expired login, a restart and a double click, and errors say what to do.
