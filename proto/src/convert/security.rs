//! Conversions for roles, identities and certificates.

use berth_api::{Request, Response};
use berth_types::{AccessRole, ApiError, CertIdentity, CertificateView};

use super::response::into_error;
use super::{DecodeError, decode_list, encode_list};
use crate::v1;

impl From<AccessRole> for v1::Role {
    fn from(role: AccessRole) -> Self {
        match role {
            AccessRole::Admin => v1::Role::Admin,
            AccessRole::Submitter => v1::Role::Submitter,
            AccessRole::Viewer => v1::Role::Viewer,
            AccessRole::Node => v1::Role::Node,
            AccessRole::Master => v1::Role::Master,
            AccessRole::Gateway => v1::Role::Gateway,
            AccessRole::Page => v1::Role::Page,
            AccessRole::Bridge => v1::Role::Bridge,
        }
    }
}

/// Decodes a `v1::Role` number. Fails if the role is unspecified or unknown.
pub fn decode_role(number: i32) -> Result<AccessRole, DecodeError> {
    match v1::Role::try_from(number) {
        Ok(v1::Role::Admin) => Ok(AccessRole::Admin),
        Ok(v1::Role::Submitter) => Ok(AccessRole::Submitter),
        Ok(v1::Role::Viewer) => Ok(AccessRole::Viewer),
        Ok(v1::Role::Node) => Ok(AccessRole::Node),
        Ok(v1::Role::Master) => Ok(AccessRole::Master),
        Ok(v1::Role::Gateway) => Ok(AccessRole::Gateway),
        Ok(v1::Role::Page) => Ok(AccessRole::Page),
        Ok(v1::Role::Bridge) => Ok(AccessRole::Bridge),
        Ok(v1::Role::Unspecified) => Err(DecodeError::new(
            "role",
            "missing",
            "one of admin, submitter, viewer, node, master",
        )),
        Err(_) => Err(DecodeError::unknown("role", number)),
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
