//! SASL with the mechanisms PLAIN (RFC 4616) and OAUTHBEARER (RFC 7628). Each is one message, which holds an API key or
//! a token. A client may authenticate again on the same connection (KIP-368).

use quorate_broker::{ApiError, Principal};
use quorate_model::Reason;

use crate::errors;
use crate::wire::ErrorCode;
use crate::wire::messages::{SaslAuthenticateResponse, SaslHandshakeResponse};

const MECHANISMS: [(&str, Mechanism); 2] = [("PLAIN", Mechanism::Plain), ("OAUTHBEARER", Mechanism::OAuthBearer)];

#[derive(Clone, Copy, Debug)]
enum Mechanism {
    Plain,
    OAuthBearer,
}

/// The state of a connection's SASL exchange.
#[derive(Default)]
pub(super) struct Sasl {
    /// Chosen by a handshake, until the client's message.
    mechanism: Option<Mechanism>,
    /// Whether the next frame is the client's message without a header, as after version 0 of the handshake.
    pub(super) expects_raw: bool,
}

impl Sasl {
    /// Chooses a mechanism. The connection must close after the response if there is an error.
    pub(super) fn handshake(&mut self, version: i16, name: &str) -> (SaslHandshakeResponse, Result<(), ApiError>) {
        self.mechanism = MECHANISMS.iter().find(|(known, _)| *known == name).map(|(_, mechanism)| *mechanism);
        self.expects_raw = version == 0;
        let mechanisms = MECHANISMS.map(|(name, _)| name.to_owned()).into();
        let (error_code, outcome) = match self.mechanism {
            Some(_) => (ErrorCode::NONE, Ok(())),
            None => (ErrorCode::UNSUPPORTED_SASL_MECHANISM, Err(refused("the mechanism isn't PLAIN or OAUTHBEARER"))),
        };
        (SaslHandshakeResponse { error_code, mechanisms }, outcome)
    }

    /// Authenticates with the client's message. The connection must close after the response if there is an error.
    /// There is no response if the error is transient, because clients don't retry a failed authentication.
    pub(super) async fn authenticate(
        &mut self,
        principal: &mut Principal,
        message: &[u8],
    ) -> (Option<SaslAuthenticateResponse>, Result<(), ApiError>) {
        self.expects_raw = false;
        let (code, outcome) = match self.mechanism.take().map(|mechanism| mechanism.secret(message)) {
            None => (ErrorCode::ILLEGAL_SASL_STATE, Err(refused("SaslHandshake must come first"))),
            Some(Err(error)) => (ErrorCode::SASL_AUTHENTICATION_FAILED, Err(error)),
            Some(Ok(secret)) => (ErrorCode::SASL_AUTHENTICATION_FAILED, principal.authenticate(secret).await),
        };
        let mut response = SaslAuthenticateResponse { error_message: None, ..Default::default() };
        match &outcome {
            // 0 means that the session doesn't expire.
            Ok(None) => {}
            // Some clients overflow on more than 32 bits.
            Ok(Some(time)) => {
                response.session_lifetime_ms = i32::try_from(time.as_millis()).unwrap_or(i32::MAX).max(1).into();
            }
            Err(error) if error.reason() != Reason::Unauthenticated => return (None, outcome.map(drop)),
            Err(error) => (response.error_code, response.error_message) = (code, Some(errors::message(error))),
        }
        (Some(response), outcome.map(drop))
    }
}

impl Mechanism {
    /// The API key or token in a client's message. The user name doesn't count: the secret names its caller.
    fn secret(self, message: &[u8]) -> Result<&str, ApiError> {
        let message = std::str::from_utf8(message).map_err(|_| refused("the SASL message isn't UTF-8"))?;
        match self {
            Self::Plain => match message.splitn(4, '\0').collect::<Vec<_>>()[..] {
                [_, _, password] => Ok(password),
                _ => Err(refused("SASL PLAIN: expected a user name, and an API key or a token as the password")),
            },
            Self::OAuthBearer => {
                let mut values = message.split('\x01').skip(1).filter_map(|pair| pair.strip_prefix("auth="));
                match values.next().and_then(|value| value.split_once(' ')) {
                    Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(token),
                    _ => Err(refused("SASL OAUTHBEARER: expected `auth=Bearer` and a token")),
                }
            }
        }
    }
}

fn refused(why: &str) -> ApiError {
    ApiError::new(Reason::Unauthenticated, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secret_is_found_in_the_messages_that_clients_send() {
        let cases = [
            (Mechanism::Plain, "\0user\0qk_1", Some("qk_1")),
            (Mechanism::Plain, "user\0user\0qk_1", Some("qk_1")),
            (Mechanism::Plain, "user\0qk_1", None),
            (Mechanism::Plain, "\0user\0qk_1\0", None),
            (Mechanism::OAuthBearer, "n,,\x01auth=Bearer a.b.c\x01\x01", Some("a.b.c")),
            (Mechanism::OAuthBearer, "n,a=alice,\x01host=h\x01auth=bearer a.b.c\x01trace=1\x01\x01", Some("a.b.c")),
            (Mechanism::OAuthBearer, "n,,\x01auth=Basic YTpi\x01\x01", None),
            (Mechanism::OAuthBearer, "", None),
        ];
        for (mechanism, message, secret) in cases {
            assert_eq!(mechanism.secret(message.as_bytes()).ok(), secret, "{mechanism:?} {message:?}");
        }
    }
}
