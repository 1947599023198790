//! Checks that certificate serial numbers were issued and are unique, and that tokens stay within their use limits.

use std::collections::BTreeSet;

use super::ViolationReport;
use crate::State;
use crate::apply::{MAX_CERTIFICATES, MAX_REVOCATIONS, MAX_TOKENS};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let records = &state.certificates;
    let certificates = records.newest.len();
    let tokens = records.tokens.len();
    let revocations = records.revoked.len();
    let is_bounded =
        certificates <= MAX_CERTIFICATES && tokens <= MAX_TOKENS && revocations <= MAX_REVOCATIONS;
    report.expect(is_bounded, "CERTIFICATES_TOO_MANY", || {
        format!("{certificates} certificates, {tokens} tokens, {revocations} revocations")
    });

    let mut seen = BTreeSet::new();
    for (identity, certificate) in &records.newest {
        let serial = certificate.serial;
        let was_issued = (1..=records.last_serial).contains(&serial);
        let is_unique = seen.insert(serial);
        report.expect(was_issued && is_unique, "CERTIFICATE_SERIAL", || {
            format!("certificate {serial} of {identity} was not given, or twice")
        });
        let is_valid = identity.validation_error().is_none();
        report.expect(is_valid, "CERTIFICATE_NAME", || {
            format!("a certificate for {identity:?}")
        });
    }
    for (id, token) in &records.tokens {
        report.expect(
            (1..=token.max_uses).contains(&token.used),
            "TOKEN_USES",
            || {
                format!(
                    "token {id:x} was used {} times of {}",
                    token.used, token.max_uses
                )
            },
        );
    }
    for (identity, revocation) in &records.revoked {
        let through = revocation.through;
        report.expect(through <= records.last_serial, "REVOCATION", || {
            format!("certificates of {identity} up to {through} are revoked")
        });
    }
}
