//! Reads what people supply, from a file or standard input. Every read has a size limit, so that a large file given by
//! mistake is refused before it fills the memory.
//!
//! Text is UTF-8, or UTF-16 with a byte order mark, as Windows PowerShell writes it. Line ends are left to the parsers.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::AsFd as _;
use std::path::Path;

/// Maximum size of a file with a token, a secret or an invitation. The largest are JWTs of a few KiB.
pub const SECRET_FILE_BYTES_MAX: u64 = 64 << 10;

/// Maximum size of a PEM file. A bundle of all public CAs is about a fifth of this.
pub const PEM_FILE_BYTES_MAX: u64 = 1 << 20;

/// Maximum size of a configuration, a policy or a similar document, enough for 10,000 service definitions.
pub const DOCUMENT_BYTES_MAX: u64 = 16 << 20;

/// Opens a file that a command line names, where `-` is standard input.
pub fn open_input(path: &Path) -> io::Result<File> {
    if path == Path::new("-") {
        return Ok(File::from(io::stdin().as_fd().try_clone_to_owned()?));
    }
    File::open(path)
}

/// Opens a file and reads it with [`read_text`].
pub fn read_text_file(path: impl AsRef<Path>, bytes_max: u64) -> io::Result<String> {
    read_text(&File::open(path)?, bytes_max)
}

/// Reads the rest of `input` as text, without its byte order mark. Fails like [`read_bytes`] and [`decode_text`].
pub fn read_text(input: &File, bytes_max: u64) -> io::Result<String> {
    decode_text(&read_bytes(input, bytes_max)?)
}

/// Reads the rest of `input` unchanged. Fails with [`ErrorKind::FileTooLarge`] if it has more than `bytes_max` bytes.
pub fn read_bytes(input: &File, bytes_max: u64) -> io::Result<Vec<u8>> {
    let too_large = || {
        let text = format!("it is larger than the limit of {bytes_max} bytes; check that it is the right file");
        io::Error::new(ErrorKind::FileTooLarge, text)
    };
    if input.metadata()?.len() > bytes_max {
        return Err(too_large());
    }

    // A pipe or a device does not report its length.
    let mut bytes = Vec::new();
    input.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(too_large());
    }
    Ok(bytes)
}

/// Decodes text, such as a variable that a shell has filled from a file. Fails with [`ErrorKind::InvalidData`] if a
/// byte is invalid, because a replacement would change a name or a secret.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors {
        let text = format!("it is not {} text; check that it is the right file, and save it as UTF-8", encoding.name());
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8], bytes_max: u64) -> Result<String, ErrorKind> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read_text_file(&file, bytes_max).map_err(|error| error.kind())
    }

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        for bytes in
            [&b"\xc3\xa9\r\n"[..], b"\xef\xbb\xbf\xc3\xa9\r\n", b"\xff\xfe\xe9\0\r\0\n\0", b"\xfe\xff\0\xe9\0\r\0\n"]
        {
            assert_eq!(read(bytes, 8).as_deref(), Ok("é\r\n"), "{bytes:?}");
        }
    }

    #[test]
    fn invalid_bytes_are_refused() {
        assert_eq!(read(b"caf\xe9", 8), Err(ErrorKind::InvalidData));
        assert_eq!(read(b"\xff\xfea\0b", 8), Err(ErrorKind::InvalidData));
    }

    #[test]
    fn the_limit_applies_to_files_and_endless_inputs() {
        assert_eq!(read(b"1234", 4).as_deref(), Ok("1234"));
        assert_eq!(read(b"12345", 4), Err(ErrorKind::FileTooLarge));
        assert_eq!(read_text_file("/dev/zero", 4).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }
}
