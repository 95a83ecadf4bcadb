//! The offered APIs and their versions.

use std::fmt::Debug;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::frame::{Frame, RequestHeader, decode_request, encode_request};
use super::{DecodeError, Field, messages};

/// The request of an API.
pub trait Request: Field + Debug + Send + Sync + 'static {
    /// The API that this request calls.
    const API: Api;
    /// The type of the response to this request.
    type Response: Response;
}

/// The response of an API.
pub trait Response: Field + Default + Debug + Send + Sync + 'static {
    /// Sets how long the client should pause because of a quota. Does nothing if the response has no such field.
    fn set_throttle_ms(&mut self, _ms: i32) {}
}

macro_rules! apis {
    ($($name:ident = $key:literal, $versions:expr, $flexible:literal, $request:ident, $response:ident;)*) => {
        /// An API that a node offers.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Api {
            $(#[doc = stringify!($name)] $name,)*
        }

        impl Api {
            /// All offered APIs, in the order of their keys.
            pub const ALL: &[Api] = &[$(Api::$name,)*];

            /// The API with this number on the wire, if it is offered.
            #[must_use]
            pub fn from_key(key: i16) -> Option<Api> {
                match key {
                    $($key => Some(Api::$name),)*
                    _ => None,
                }
            }

            /// The API's number on the wire.
            #[must_use]
            pub fn key(self) -> i16 {
                match self { $(Api::$name => $key,)* }
            }

            /// Kafka's name of the API.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Api::$name => stringify!($name),)* }
            }

            /// The offered versions.
            #[must_use]
            pub fn versions(self) -> RangeInclusive<i16> {
                match self { $(Api::$name => $versions,)* }
            }

            /// Whether a version has compact lengths and tagged fields (KIP-482).
            #[must_use]
            pub fn is_flexible(self, version: i16) -> bool {
                version >= match self { $(Api::$name => $flexible,)* }
            }
        }

        $(impl Request for messages::$request {
            const API: Api = Api::$name;
            type Response = messages::$response;
        })*

        /// Decodes the body of a request of any API, and encodes the request again. For tests and fuzzing.
        ///
        /// # Errors
        /// If the body is malformed.
        #[inline]
        pub fn reencode(api: Api, header: &RequestHeader, body: Bytes) -> Result<Frame, DecodeError> {
            let version = header.version;
            let id = header.correlation_id;
            let client = &header.client_id;
            Ok(match api {
                $(Api::$name => {
                    encode_request(version, id, client, &decode_request::<messages::$request>(version, body)?)
                })*
            })
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/apis.rs"));
