//! Resource records as plain data, independent of any DNS library.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::domain_name::DomainName;

/// The type of a record or question, by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordType(pub u16);

impl RecordType {
    /// IPv4 address.
    pub const A: Self = Self(1);
    /// Name server.
    pub const NS: Self = Self(2);
    /// Canonical name (alias).
    pub const CNAME: Self = Self(5);
    /// Start of authority.
    pub const SOA: Self = Self(6);
    /// Reverse pointer.
    pub const PTR: Self = Self(12);
    /// Text.
    pub const TXT: Self = Self(16);
    /// IPv6 address.
    pub const AAAA: Self = Self(28);
    /// Service location.
    pub const SRV: Self = Self(33);
    /// Incremental zone transfer. Not supported.
    pub const IXFR: Self = Self(251);
    /// Zone transfer. Not supported.
    pub const AXFR: Self = Self(252);
    /// All records.
    pub const ANY: Self = Self(255);
}

/// A record without its class, which is always IN.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DnsRecord {
    /// The owner name.
    pub owner: RecordOwner,
    /// Time to live in seconds.
    pub ttl: u32,
    /// The record data (RDATA).
    pub data: RecordData,
}

/// The owner name of a record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RecordOwner {
    /// The name in the question, in the letter case it was sent in.
    Question,
    /// Another name.
    Name(DomainName),
}

/// The data of a record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RecordData {
    /// IPv4 address.
    A(Ipv4Addr),
    /// IPv6 address.
    Aaaa(Ipv6Addr),
    /// The canonical name of the owner.
    Cname(DomainName),
    /// Name server of the zone.
    Ns(DomainName),
    /// The name for an address.
    Ptr(DomainName),
    /// The location of a service instance.
    Srv {
        /// Counts the ranks of the answer from 1. Instances of other datacenters follow the local ones of their rank.
        priority: u16,
        /// Share of the traffic relative to the others.
        weight: u16,
        /// Port.
        port: u16,
        /// The target name, whose address records are included.
        target: DomainName,
    },
    /// Text of any length; split into strings of 255 bytes on the wire.
    Txt(Box<str>),
    /// Start of authority. The serial is the time of sending.
    Soa(Box<SoaData>),
}

/// The fixed fields of an SOA record. Times are in seconds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SoaData {
    /// Primary name server.
    pub primary: DomainName,
    /// The administrator's mailbox.
    pub mailbox: DomainName,
    /// Refresh interval for secondaries.
    pub refresh: u32,
    /// Retry interval after a failed refresh.
    pub retry: u32,
    /// Time after which a secondary discards the zone.
    pub expire: u32,
    /// How long a negative answer may be cached.
    pub minimum: u32,
}

impl RecordData {
    /// The type of the record.
    pub fn record_type(&self) -> RecordType {
        match self {
            Self::A(_) => RecordType::A,
            Self::Aaaa(_) => RecordType::AAAA,
            Self::Cname(_) => RecordType::CNAME,
            Self::Ns(_) => RecordType::NS,
            Self::Ptr(_) => RecordType::PTR,
            Self::Srv { .. } => RecordType::SRV,
            Self::Txt(_) => RecordType::TXT,
            Self::Soa(_) => RecordType::SOA,
        }
    }

    /// The name that the record refers to.
    pub fn target(&self) -> Option<&DomainName> {
        match self {
            Self::Cname(name) | Self::Ns(name) | Self::Srv { target: name, .. } => Some(name),
            Self::A(_) | Self::Aaaa(_) | Self::Ptr(_) | Self::Txt(_) | Self::Soa(_) => None,
        }
    }
}

/// The response code, by its number on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ResponseCode {
    /// Success, possibly without records of the requested type.
    NoError = 0,
    /// The query is malformed.
    FormErr = 1,
    /// The answer could not be fetched.
    ServFail = 2,
    /// There is no such name.
    NxDomain = 3,
    /// The operation is not supported.
    NotImp = 4,
    /// The server does not serve this client or this name.
    Refused = 5,
    /// The query uses an unsupported EDNS version.
    BadVers = 16,
}
