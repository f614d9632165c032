//! Signature algorithms and key sources for JWT auth methods.

/// A JWT signature algorithm. Only asymmetric algorithms are supported: a shared secret would let the verifier forge
/// tokens, and an unsigned token proves nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum JwtAlgorithm {
    /// RSA (PKCS #1 v1.5) with SHA-256.
    Rs256,
    /// RSA (PKCS #1 v1.5) with SHA-384.
    Rs384,
    /// RSA (PKCS #1 v1.5) with SHA-512.
    Rs512,
    /// RSA (PSS) with SHA-256.
    Ps256,
    /// RSA (PSS) with SHA-384.
    Ps384,
    /// RSA (PSS) with SHA-512.
    Ps512,
    /// ECDSA on P-256 with SHA-256.
    Es256,
    /// ECDSA on P-384 with SHA-384.
    Es384,
}

impl JwtAlgorithm {
    /// All supported algorithms.
    pub const ALL: [Self; 8] =
        [Self::Rs256, Self::Rs384, Self::Rs512, Self::Ps256, Self::Ps384, Self::Ps512, Self::Es256, Self::Es384];

    /// Returns the name used in the JWT header.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Rs256 => "RS256",
            Self::Rs384 => "RS384",
            Self::Rs512 => "RS512",
            Self::Ps256 => "PS256",
            Self::Ps384 => "PS384",
            Self::Ps512 => "PS512",
            Self::Es256 => "ES256",
            Self::Es384 => "ES384",
        }
    }

    /// Parses an algorithm name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|algorithm| algorithm.as_str() == name)
    }
}

/// The source of the verification keys. Certificates and keys are always inline, never file paths.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum JwtKeySource {
    /// Static PEM-encoded keys.
    Given(Vec<String>),
    /// A JSON Web Key Set fetched from a URL.
    KeySet {
        /// The JWKS URL.
        url: String,
        /// PEM-encoded CA certificates for the server. Empty uses the default roots.
        authorities: String,
    },
    /// Keys located through OIDC discovery.
    Discovery {
        /// The issuer, which is also the provider's URL.
        issuer: String,
        /// PEM-encoded CA certificates for the provider. Empty uses the default roots.
        authorities: String,
    },
}
