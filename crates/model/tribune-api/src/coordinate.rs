//! Bodies of `/v1/coordinate/…`.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tribune_core::coordinate::{self, DIMENSIONS};

pub use crate::agent::CoordinateBody;

use crate::decode::{DecodeError, DecodeReason, ObjectDecoder, or_default, parse_body};
use crate::error::ApiError;

/// A node and its network coordinate.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CoordinateEntry {
    /// The node.
    pub node: String,
    /// Always empty: a datacenter has a single segment.
    pub segment: String,
    /// The node's network coordinate.
    pub coord: CoordinateBody,
}

/// The servers of one datacenter and their network coordinates.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DatacenterCoordinates {
    /// The datacenter.
    pub datacenter: String,
    /// Coordinates are comparable only within an area. The only area is `wan`.
    #[serde(rename = "AreaID")]
    pub area_id: String,
    /// Coordinates of the datacenter's servers.
    #[serde(deserialize_with = "or_default")]
    pub coordinates: Vec<CoordinateEntry>,
}

/// Body of `/v1/coordinate/update`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CoordinateUpdate {
    /// Target datacenter; empty means the one that receives the request.
    pub datacenter: String,
    /// The node.
    pub node: String,
    /// The new coordinate, if the request has one.
    pub coord: Option<CoordinateBody>,
}

impl CoordinateUpdate {
    /// Decodes a request body.
    pub fn from_body(body: &[u8]) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(parse_body(body)?)?;
        let read = Self {
            datacenter: object.take_text(&["Datacenter"])?,
            node: object.take_text(&["Node"])?,
            coord: object.take_value(&["Coord"])?.map(decode_coordinate).transpose()?,
        };
        object.refuse_unsupported(&["Segment"], "network segments are a Consul Enterprise feature")?;
        object.refuse_enterprise()?;
        object.finish(read)
    }
}

fn decode_coordinate(value: Value) -> Result<CoordinateBody, DecodeError> {
    let refused = |error: serde_json::Error| DecodeError::from_reason(DecodeReason::Malformed(error.to_string()));
    serde_json::from_value(value).map_err(refused)
}

impl From<&coordinate::Coordinate> for CoordinateBody {
    fn from(coordinate: &coordinate::Coordinate) -> Self {
        Self {
            vec: coordinate.vec.to_vec(),
            error: coordinate.error,
            adjustment: coordinate.adjustment,
            height: coordinate.height,
        }
    }
}

impl TryFrom<&CoordinateBody> for coordinate::Coordinate {
    type Error = ApiError;

    fn try_from(coordinate: &CoordinateBody) -> Result<Self, ApiError> {
        let vec: [f64; DIMENSIONS] =
            coordinate.vec.as_slice().try_into().map_err(|_| ApiError::server_error("incompatible coordinate"))?;
        let error = coordinate.error;
        let adjustment = coordinate.adjustment;
        let height = coordinate.height;
        let coordinate = Self { vec, error, adjustment, height };
        if coordinate.is_valid() { Ok(coordinate) } else { Err(ApiError::bad_request("invalid coordinate")) }
    }
}
