//! Importing, renaming and deleting keys.
