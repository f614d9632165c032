//! Detection of P-521 keys, which the TLS provider does not implement, so that errors can name the cause.

/// The explanation for a P-521 key, with its remedy.
pub const P521_UNSUPPORTED: &str = "P-521 keys are not supported by Tribune's TLS provider (ring): use an EC key \
    (P-256 or P-384) or an RSA key of at least 2048 bits";

/// The DER encoding of 1.3.132.0.35, the object identifier of the curve.
const CURVE_IDENTIFIER: [u8; 7] = [0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x23];

/// Returns whether a DER-encoded private key or certificate names the curve P-521.
pub fn uses_p521(der: &[u8]) -> bool {
    der.windows(CURVE_IDENTIFIER.len()).any(|bytes| bytes == CURVE_IDENTIFIER)
}
