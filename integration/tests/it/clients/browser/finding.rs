//! Instances can be found, and tables show every column.
