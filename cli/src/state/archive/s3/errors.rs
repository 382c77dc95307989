//! Explains a failed request to S3: what is at fault, and whether a retry may help.
//!
//! The client's own text is not passed on if there was a response. It has the request's URL, and a body that can repeat a session token.

use std::error::Error;
use std::io::{self, ErrorKind};

use funk_config::internal::hide_passwords;
use object_store::RetryError;
use object_store::client::{HttpError, HttpErrorKind};

/// Why a request has failed.
#[derive(Default)]
pub(super) struct Cause {
    status: Option<u16>,
    /// S3's name of the error, such as `AccessDenied`.
    code: String,
    /// Set if there was no complete response.
    transport: Option<HttpErrorKind>,
    /// S3's message, or else the root cause, such as a refused connection.
    message: String,
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    Some(text.split_once(start)?.1.split_once(end)?.0)
}

impl Cause {
    pub(super) fn of(error: &object_store::Error) -> Self {
        let first: &(dyn Error + 'static) = error;
        let chain = || std::iter::successors(Some(first), |&error| error.source());
        let response = chain().find_map(|error| error.downcast_ref::<RetryError>());
        if let Some(response) = response
            && let Some(status) = response.status()
        {
            return Self::of_response(status.as_u16(), response.body().unwrap_or_default());
        }
        let message = chain().last().unwrap_or(first).to_string();
        let transport = chain().find_map(|error| error.downcast_ref::<HttpError>());
        Self {
            // The client has no type for a redirect without a location.
            status: message.contains("redirect without LOCATION").then_some(301),
            // Nor for the error of one key in a deletion.
            code: between(&message, "(code: ", ")")
                .unwrap_or_default()
                .to_owned(),
            transport: transport.map(HttpError::kind),
            message,
        }
    }

    fn of_response(status: u16, body: &str) -> Self {
        let field = |start, end| between(body, start, end).unwrap_or_default().to_owned();
        Self {
            status: Some(status),
            code: field("<Code>", "</Code>"),
            transport: None,
            message: field("<Message>", "</Message>"),
        }
    }

    pub(super) fn lacks_bucket(&self) -> bool {
        self.code == "NoSuchBucket"
    }

    /// The kind by which the archive decides whether to retry.
    fn kind(&self) -> ErrorKind {
        match (self.status, &*self.code, self.transport) {
            (Some(429 | 503), ..) | (_, "SlowDown" | "ServiceUnavailable", _) => {
                ErrorKind::ResourceBusy
            }
            (_, code, _) if code.contains("Throttling") => ErrorKind::ResourceBusy,
            (Some(408 | 500 | 502 | 504 | 520..), ..)
            | (_, "InternalError" | "RequestTimeout" | "OperationAborted", _) => {
                ErrorKind::Interrupted
            }
            (.., None | Some(HttpErrorKind::InvalidRequest)) => ErrorKind::Other,
            (.., Some(HttpErrorKind::Timeout)) => ErrorKind::TimedOut,
            (.., Some(_)) => ErrorKind::ConnectionAborted,
        }
    }

    fn advice(&self, permission: &str) -> Option<String> {
        let advice = match (self.status, &*self.code, self.transport) {
            (_, "InvalidAccessKeyId", _) => {
                "check AWS_ACCESS_KEY_ID; a temporary key also needs AWS_SESSION_TOKEN"
            }
            (_, "SignatureDoesNotMatch", _) => "check AWS_SECRET_ACCESS_KEY",
            (_, "ExpiredToken" | "InvalidToken" | "InvalidTokenId" | "TokenRefreshRequired", _) => {
                "renew AWS_SESSION_TOKEN, or use a role"
            }
            (_, "RequestTimeTooSkewed", _) => "correct this machine's clock",
            (_, "NoSuchBucket" | "InvalidBucketName", _) => {
                "check the bucket's name in the URL, and AWS_ENDPOINT_URL"
            }
            (_, "InvalidObjectState", _) => {
                "the object is in cold storage; retrieve it, and exempt the archive from the bucket's lifecycle rules"
            }
            (Some(301), ..)
            | (
                _,
                "AuthorizationHeaderMalformed"
                | "IllegalLocationConstraintException"
                | "InvalidRegion",
                _,
            ) => "set AWS_REGION to the bucket's region",
            _ if self.message.contains("kms:") => {
                "the credentials need that permission for the bucket's key"
            }
            (Some(401 | 403), ..) | (_, "AccessDenied", _) => {
                return Some(format!("the credentials need the permission {permission}"));
            }
            (Some(501), ..) if permission == "s3:PutObject" => {
                "the storage needs conditional writes"
            }
            (.., Some(HttpErrorKind::Timeout)) => {
                "check AWS_ENDPOINT_URL, or raise AWS_TIMEOUT on a slow link"
            }
            _ if self.message.contains("certificate") => {
                "check AWS_ENDPOINT_URL; SSL_CERT_FILE can name the storage's CA"
            }
            (.., Some(HttpErrorKind::InvalidRequest)) => {
                "check the variables AWS_* for stray characters"
            }
            (Some(_), ..) if self.kind() != ErrorKind::Other => return None,
            _ => "check AWS_ENDPOINT_URL and AWS_REGION",
        };
        Some(advice.to_owned())
    }

    fn description(&self) -> String {
        let status = self.status.map(|status| format!("status {status}"));
        let parts = [&status.unwrap_or_default(), &self.code, &self.message];
        let parts = parts.map(|part| part.trim_end_matches('.'));
        let parts = parts.into_iter().filter(|part| !part.is_empty());
        hide_passwords(&Vec::from_iter(parts).join(": "))
    }

    /// The error of a request to the bucket that needs this permission.
    pub(super) fn of_request(self, permission: &str) -> io::Error {
        let text = match self.advice(permission) {
            Some(advice) => format!("{}; {advice}", self.description()),
            None => self.description(),
        };
        io::Error::new(self.kind(), text)
    }

    /// The error of a request for the credentials of a role.
    pub(super) fn of_credentials(self) -> io::Error {
        let text = format!(
            "the role's credentials cannot be fetched: {}; check AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE, AWS_CONTAINER_*, or AWS_METADATA_ENDPOINT",
            self.description()
        );
        io::Error::new(self.kind(), text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(status: u16, code: &str) -> io::Error {
        let body = format!("<Error><Code>{code}</Code><Token-0>secret</Token-0></Error>");
        Cause::of_response(status, &body).of_request("s3:GetObject")
    }

    #[test]
    fn a_lasting_error_names_what_is_at_fault() {
        for (status, code, named) in [
            (403, "AccessDenied", "s3:GetObject"),
            (403, "", "s3:GetObject"),
            (403, "InvalidAccessKeyId", "AWS_ACCESS_KEY_ID"),
            (403, "SignatureDoesNotMatch", "AWS_SECRET_ACCESS_KEY"),
            (400, "ExpiredToken", "AWS_SESSION_TOKEN"),
            (400, "AuthorizationHeaderMalformed", "AWS_REGION"),
            (403, "RequestTimeTooSkewed", "clock"),
            (403, "InvalidObjectState", "lifecycle"),
            (404, "NoSuchBucket", "bucket's name"),
            (501, "", "AWS_ENDPOINT_URL"),
        ] {
            let error = explained(status, code);
            let text = error.to_string();
            assert!(text.contains(named) && !text.contains("secret"), "{text}");
            assert_eq!(error.kind(), ErrorKind::Other, "{text}");
        }
    }

    #[test]
    fn throttling_and_outages_are_retried() {
        for (status, code, kind) in [
            (503, "SlowDown", ErrorKind::ResourceBusy),
            (429, "", ErrorKind::ResourceBusy),
            (400, "KMS.ThrottlingException", ErrorKind::ResourceBusy),
            (500, "InternalError", ErrorKind::Interrupted),
            (502, "", ErrorKind::Interrupted),
            (400, "RequestTimeout", ErrorKind::Interrupted),
        ] {
            assert_eq!(explained(status, code).kind(), kind, "{status} {code}");
        }
    }
}
