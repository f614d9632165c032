//! The editors of keys and policies save what the user sees.
