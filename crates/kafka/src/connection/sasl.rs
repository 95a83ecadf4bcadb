//! Authentication with SASL. In PLAIN (RFC 4616) and OAUTHBEARER (RFC 7628) the client sends one message, which holds
//! an API key or a token. In SCRAM it sends two. A client may authenticate again on the same connection (KIP-368).

use std::time::Duration;

use quorate_broker::{ApiError, Principal, scram};
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::{SaslAuthenticateResponse, SaslHandshakeResponse};
use quorate_model::Reason;

use crate::errors;

const MECHANISMS: [(&str, Mechanism); 4] = [
    ("PLAIN", Mechanism::Plain),
    ("OAUTHBEARER", Mechanism::OAuthBearer),
    ("SCRAM-SHA-256", Mechanism::Scram(scram::Hash::Sha256)),
    ("SCRAM-SHA-512", Mechanism::Scram(scram::Hash::Sha512)),
];

/// Stands in for the list of mechanisms on a connection that needs TLS. The response to a handshake has no field for a
/// message, but clients print this list. librdkafka prints at most 32 bytes of a name.
const NONE_WITHOUT_TLS: &str = "none; TLS_REQUIRED: use SASL_SSL";

#[derive(Clone, Copy, Debug)]
enum Mechanism {
    Plain,
    OAuthBearer,
    Scram(scram::Hash),
}

/// The state of a connection's SASL exchange.
#[derive(Default)]
pub(super) struct Sasl {
    /// The mechanism that the last handshake chose. The client's first SASL message takes it.
    mechanism: Option<Mechanism>,
    /// The state of a SCRAM exchange between the client's two messages.
    exchange: Option<Box<scram::Exchange>>,
    /// Whether the next frame is the client's message without a header, as after version 0 of the handshake.
    pub(super) expects_raw: bool,
}

impl Sasl {
    /// Chooses a mechanism. The connection must close after the response if there is an error.
    pub(super) async fn handshake(
        &mut self,
        principal: &Principal,
        version: i16,
        name: &str,
    ) -> (SaslHandshakeResponse, Result<(), ApiError>) {
        // A client that is refused here never sends its key, and doesn't retry.
        if let Err(error) = principal.check_plaintext().await {
            let mechanisms = vec![NONE_WITHOUT_TLS.to_owned()];
            return (
                SaslHandshakeResponse { error_code: ErrorCode::UNSUPPORTED_SASL_MECHANISM, mechanisms },
                Err(error),
            );
        }

        self.mechanism = MECHANISMS.iter().find(|(known, _)| *known == name).map(|(_, mechanism)| *mechanism);
        self.expects_raw = version == 0;
        self.exchange = None;
        let mechanisms = MECHANISMS.map(|(name, _)| name.to_owned()).into();
        let (error_code, outcome) = match self.mechanism {
            Some(_) => (ErrorCode::NONE, Ok(())),
            None => (ErrorCode::UNSUPPORTED_SASL_MECHANISM, Err(refused("the mechanism isn't offered"))),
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
        let has_begun = self.mechanism.is_some() || self.exchange.is_some();
        let code = if has_begun { ErrorCode::SASL_AUTHENTICATION_FAILED } else { ErrorCode::ILLEGAL_SASL_STATE };
        let outcome = self.step(principal, message).await;
        self.expects_raw &= self.exchange.is_some();
        let mut response = SaslAuthenticateResponse { error_message: None, ..Default::default() };
        match &outcome {
            Ok((token, lifetime)) => {
                response.auth_bytes = token.clone().into();
                // 0 means that the session doesn't expire. Some clients overflow on more than 32 bits.
                let ms = |time: Duration| i32::try_from(time.as_millis()).unwrap_or(i32::MAX).max(1);
                response.session_lifetime_ms = lifetime.map_or(0, ms).into();
            }
            Err(error) if !matches!(error.reason(), Reason::Unauthenticated | Reason::TlsRequired) => {
                return (None, outcome.map(drop));
            }
            Err(error) => (response.error_code, response.error_message) = (code, Some(errors::message(error))),
        }
        (Some(response), outcome.map(drop))
    }

    /// Processes one SASL message of the client. Returns the server's message, and the time until the caller's token
    /// expires.
    async fn step(
        &mut self,
        principal: &mut Principal,
        message: &[u8],
    ) -> Result<(String, Option<Duration>), ApiError> {
        let message = std::str::from_utf8(message).map_err(|_| refused("the SASL message isn't UTF-8"))?;
        if let Some(exchange) = self.exchange.take() {
            return Ok((principal.finish_scram(&exchange, message).await?, None));
        }
        let secret = match self.mechanism.take().ok_or_else(|| refused("SaslHandshake must come first"))? {
            Mechanism::Plain => plain_secret(message)?,
            Mechanism::OAuthBearer => bearer_token(message)?,
            Mechanism::Scram(hash) => {
                let exchange = self.exchange.insert(Box::new(principal.begin_scram(hash, message).await?));
                return Ok((exchange.challenge().to_owned(), None));
            }
        };
        Ok((String::new(), principal.authenticate(secret).await?))
    }
}

/// The API key or token in a message of PLAIN. The user name is ignored, because the secret alone identifies the
/// caller.
fn plain_secret(message: &str) -> Result<&str, ApiError> {
    match message.splitn(4, '\0').collect::<Vec<_>>()[..] {
        [_, _, password] => Ok(password),
        _ => Err(refused("SASL PLAIN: expected a user name, and an API key or a token as the password")),
    }
}

fn bearer_token(message: &str) -> Result<&str, ApiError> {
    let mut values = message.split('\x01').skip(1).filter_map(|pair| pair.strip_prefix("auth="));
    match values.next().and_then(|value| value.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(token),
        _ => Err(refused("SASL OAUTHBEARER: expected `auth=Bearer` and a token")),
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
            let found =
                if matches!(mechanism, Mechanism::Plain) { plain_secret(message) } else { bearer_token(message) };
            assert_eq!(found.ok(), secret, "{mechanism:?} {message:?}");
        }
    }
}
