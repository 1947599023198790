//! Conversions for roles, identities and certificates.

use berth_api::{Request, Response};
use berth_types::{AccessRole, ApiError, CertIdentity, CertificateView};

use super::field;
use super::response::into_error;
use super::{DecodeError, decode_list, encode_list};
use crate::v1;

convert! {
    enum AccessRole as v1::Role { Admin, Submitter, Viewer, Node, Master, Gateway, Page, Bridge }
    Unspecified => None
}

/// Decodes a `v1::Role` number. Fails if the role is unspecified or unknown.
pub fn decode_role(number: i32) -> Result<AccessRole, DecodeError> {
    match v1::Role::try_from(number) {
        Ok(v1::Role::Unspecified) => Err(DecodeError::new(
            "role",
            "missing",
            "one of admin, submitter, viewer, node, master",
        )),
        _ => field::decode(number, "role"),
    }
}

/// Decodes an identity. Fails if the role is invalid or the name is not allowed in a certificate.
pub fn decode_identity(role: i32, name: String) -> Result<CertIdentity, DecodeError> {
    CertIdentity::new(decode_role(role)?, name)
        .map_err(|problem| DecodeError::new("name", problem, "choose another name"))
}

impl TryFrom<v1::ListCertificatesRequest> for Request {
    type Error = DecodeError;

    fn try_from(_: v1::ListCertificatesRequest) -> Result<Self, DecodeError> {
        Ok(Request::ListCertificates)
    }
}

impl TryFrom<v1::RevokeRequest> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::RevokeRequest) -> Result<Self, DecodeError> {
        Ok(Request::RevokeCertificates {
            identity: decode_identity(r.role, r.name)?,
        })
    }
}

impl From<&CertificateView> for v1::Certificate {
    fn from(c: &CertificateView) -> Self {
        Self {
            role: v1::Role::from(c.identity.role).into(),
            name: c.identity.name.clone(),
            serial: c.serial,
            issued_ms: c.issued_ms,
            expires_ms: c.expires_ms,
            revoked: c.revoked,
        }
    }
}

impl TryFrom<v1::Certificate> for CertificateView {
    type Error = DecodeError;

    fn try_from(c: v1::Certificate) -> Result<Self, DecodeError> {
        Ok(Self {
            identity: decode_identity(c.role, c.name)?,
            serial: c.serial,
            issued_ms: c.issued_ms,
            expires_ms: c.expires_ms,
            revoked: c.revoked,
        })
    }
}

impl TryFrom<v1::ListCertificatesResponse> for Vec<CertificateView> {
    type Error = DecodeError;

    fn try_from(r: v1::ListCertificatesResponse) -> Result<Self, DecodeError> {
        decode_list(r.certificates, "certificates")
    }
}

impl TryFrom<Response> for v1::ListCertificatesResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Certificates(certificates) => Ok(Self {
                certificates: encode_list(&certificates),
            }),
            other => Err(into_error(other)),
        }
    }
}
