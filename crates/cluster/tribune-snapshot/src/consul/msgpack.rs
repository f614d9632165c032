//! MessagePack as Consul writes it: strings are arbitrary bytes, and use only the markers of the original format.
//!
//! rmpv is not used, because it does not limit the number of values: a small record could take hundreds of megabytes.

use rmp::Marker;

use super::value::ConsulValue;

/// Maximum nesting of a value. Consul's records have fewer than ten levels, apart from free-form settings.
const DEPTH_MAX: usize = 64;

/// Maximum number of values in one record, which bounds the memory for decoding it to about 32 MB.
const VALUES_MAX: usize = 1 << 20;

/// The reason a value could not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MsgpackError {
    /// The input ends inside the value.
    Incomplete,
    /// The value is invalid or exceeds a limit.
    Invalid(&'static str),
}

/// Decodes the value at the start of `input`, and returns it with its length in bytes.
pub(super) fn decode(input: &[u8]) -> Result<(ConsulValue<'_>, usize), MsgpackError> {
    let mut decoder = MsgpackDecoder { rest: input, values_left: VALUES_MAX };
    let value = decoder.value(0)?;
    Ok((value, input.len() - decoder.rest.len()))
}

struct MsgpackDecoder<'a> {
    rest: &'a [u8],
    values_left: usize,
}

impl<'a> MsgpackDecoder<'a> {
    fn value(&mut self, depth: usize) -> Result<ConsulValue<'a>, MsgpackError> {
        if depth > DEPTH_MAX {
            return Err(MsgpackError::Invalid("it is nested too deeply"));
        }

        let marker = Marker::from_u8(self.take(1)?[0]);
        let argument = self.argument(marker)?;
        let length = usize::try_from(argument).unwrap_or(usize::MAX);
        let signed = |number: i64| u64::try_from(number).map_or(ConsulValue::Negative(number), ConsulValue::Unsigned);
        Ok(match marker {
            Marker::Null => ConsulValue::Nil,
            Marker::True | Marker::False => ConsulValue::Bool(marker == Marker::True),
            Marker::FixPos(_) | Marker::U8 | Marker::U16 | Marker::U32 | Marker::U64 => ConsulValue::Unsigned(argument),
            Marker::FixNeg(number) => signed(number.into()),
            Marker::I8 => signed((argument as i8).into()),
            Marker::I16 => signed((argument as i16).into()),
            Marker::I32 => signed((argument as i32).into()),
            Marker::I64 => signed(argument as i64),
            Marker::F32 => ConsulValue::Float(f32::from_bits(argument as u32).into()),
            Marker::F64 => ConsulValue::Float(f64::from_bits(argument)),
            Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => self.bytes(length)?,
            Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => self.bytes(length)?,
            Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
                ConsulValue::List(self.repeat(length, 1, |this| this.value(depth + 1))?)
            }
            Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
                ConsulValue::Map(self.repeat(length, 2, |this| Ok((this.value(depth + 1)?, this.value(depth + 1)?)))?)
            }
            Marker::Reserved => return Err(MsgpackError::Invalid("it is not valid MessagePack")),
            // An extension, which only an unknown field can have. A type byte precedes its data.
            _ => self.bytes(length.saturating_add(1))?,
        })
    }

    /// Returns the number or length that is part of a marker or follows it.
    fn argument(&mut self, marker: Marker) -> Result<u64, MsgpackError> {
        use Marker::*;
        let width = match marker {
            FixPos(number) | FixStr(number) | FixArray(number) | FixMap(number) => return Ok(number.into()),
            FixExt1 | FixExt2 | FixExt4 | FixExt8 | FixExt16 => return Ok(1 << (marker.to_u8() - FixExt1.to_u8())),
            Null | True | False | Reserved | FixNeg(_) => 0,
            U8 | I8 | Str8 | Bin8 | Ext8 => 1,
            U16 | I16 | Str16 | Bin16 | Ext16 | Array16 | Map16 => 2,
            U32 | I32 | F32 | Str32 | Bin32 | Ext32 | Array32 | Map32 => 4,
            U64 | I64 | F64 => 8,
        };
        Ok(self.take(width)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn repeat<T>(
        &mut self,
        count: usize,
        values_each: usize,
        read: impl Fn(&mut Self) -> Result<T, MsgpackError>,
    ) -> Result<Vec<T>, MsgpackError> {
        let left = self.values_left.checked_sub(count.saturating_mul(values_each));
        self.values_left = left.ok_or(MsgpackError::Invalid("it has too many values"))?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(read(self)?);
        }
        Ok(items)
    }

    fn bytes(&mut self, length: usize) -> Result<ConsulValue<'a>, MsgpackError> {
        Ok(ConsulValue::Bytes(self.take(length)?.into()))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], MsgpackError> {
        self.rest.split_off(..length).ok_or(MsgpackError::Incomplete)
    }
}

/// Appends the encoding of a value.
pub(super) fn encode(value: &ConsulValue<'_>, out: &mut Vec<u8>) {
    let mut put = |marker: Marker, argument: &[u8]| {
        out.push(marker.to_u8());
        out.extend_from_slice(argument);
    };

    let mut put_length = |length: usize, short_max: usize, short: fn(u8) -> Marker, long: Marker| {
        if length <= short_max {
            put(short(length as u8), &[]);
        } else {
            put(long, &(length as u32).to_be_bytes());
        }
    };
    match value {
        ConsulValue::Bytes(bytes) => {
            put_length(bytes.len(), 31, Marker::FixStr, Marker::Str32);
            out.extend_from_slice(bytes);
        }
        ConsulValue::List(items) => {
            put_length(items.len(), 15, Marker::FixArray, Marker::Array32);
            items.iter().for_each(|item| encode(item, out));
        }
        ConsulValue::Map(entries) => {
            put_length(entries.len(), 15, Marker::FixMap, Marker::Map32);
            entries.iter().flat_map(|(key, value)| [key, value]).for_each(|item| encode(item, out));
        }
        ConsulValue::Nil => put(Marker::Null, &[]),
        ConsulValue::Bool(flag) => put(if *flag { Marker::True } else { Marker::False }, &[]),
        ConsulValue::Unsigned(number @ ..128) => put(Marker::FixPos(*number as u8), &[]),
        ConsulValue::Unsigned(number) => put(Marker::U64, &number.to_be_bytes()),
        ConsulValue::Negative(number) => put(Marker::I64, &number.to_be_bytes()),
        ConsulValue::Float(number) => put(Marker::F64, &number.to_be_bytes()),
    }
}
