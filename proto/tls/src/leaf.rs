//! What a certificate of the cluster says.

use berth_types::{Identity, JobId, Role};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::TlsError;
use crate::authority::SKEW_MS;

/// A certificate's subject, number and time. Says nothing about who signed it: the handshake has checked that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// Who.
    pub identity: Identity,
    /// The number that the log gave to it; 0 if it was issued beside the log.
    pub serial: u64,
    /// Good from then on.
    pub from_ms: u64,
    /// Good until then.
    pub until_ms: u64,
    /// Not the person's own, but that of this job of theirs.
    pub job: Option<JobId>,
}

/// Bytes in front of the log's number, drawn at random: a cluster restored from a backup gives numbers anew.
pub(crate) const SERIAL_PREFIX: usize = 8;

impl Leaf {
    /// Reads a certificate.
    ///
    /// # Errors
    /// If it is none of a cluster's.
    pub fn read(der: &CertificateDer<'_>) -> Result<Self, TlsError> {
        let fault = |what: &str| TlsError::Certificate(format!("the certificate {what}"));
        let (rest, certificate) =
            X509Certificate::from_der(der).map_err(|_| fault("cannot be read"))?;
        if !rest.is_empty() {
            return Err(fault("is followed by something else"));
        }
        let subject = certificate.subject();
        let organisation = first(subject.iter_organization());
        let name = first(subject.iter_common_name());
        let (Some(role), Some(name)) = (organisation, name) else {
            return Err(fault("names no role and no name"));
        };
        let role: Role = role.parse().map_err(|why: String| fault(&why))?;
        let identity = Identity::new(role, name).map_err(|why| fault(&why))?;
        let job = first(subject.iter_organizational_unit()).map(|job| job.parse().map(JobId));
        let job = job.transpose().map_err(|_| fault("names no job"))?;
        let raw = certificate.raw_serial();
        let counter = raw.get(raw.len().saturating_sub(8)..).unwrap_or_default();
        let serial = counter.iter().fold(0u64, |n, b| (n << 8) | u64::from(*b));
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000);
        let validity = certificate.validity();
        Ok(Self {
            identity,
            serial,
            from_ms: ms(validity.not_before.timestamp()),
            until_ms: ms(validity.not_after.timestamp()),
            job,
        })
    }

    /// When a new one is due: two thirds after it was issued.
    pub fn renew_at_ms(&self) -> u64 {
        let life = self.until_ms.saturating_sub(self.from_ms + SKEW_MS);
        self.until_ms.saturating_sub(life / 3)
    }
}

/// The value of an attribute that is there once.
fn first<'a>(
    mut attributes: impl Iterator<Item = &'a x509_parser::x509::AttributeTypeAndValue<'a>>,
) -> Option<String> {
    let value = attributes.next()?.as_str().ok()?.to_owned();
    attributes.next().is_none().then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Authority;

    const NOW: u64 = 1_700_000_000_000;
    const HOUR: u64 = 3_600_000;

    #[test]
    fn what_a_clock_a_day_off_has_issued_is_good_when_it_is_right_again() {
        let identity = Identity::new(Role::Node, "gpu-1").unwrap();
        for wrong_ms in [NOW + 24 * HOUR, NOW, NOW - 24 * HOUR] {
            let authority = Authority::generate(wrong_ms).unwrap();
            let signed = authority.issue(&identity, wrong_ms, 72 * HOUR).unwrap();
            let leaf = Leaf::read(&signed.certificate).unwrap();
            assert!((leaf.from_ms..leaf.until_ms).contains(&NOW));
            assert_eq!(leaf.renew_at_ms(), wrong_ms + 48 * HOUR);
        }
    }
}
