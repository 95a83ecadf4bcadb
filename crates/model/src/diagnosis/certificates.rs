//! Certificates for clients that are faulty, or about to expire.

use std::time::Duration;

use super::{Facts, Finding, Rule, Subject};
use crate::period::duration_text;

/// A certificate is reported from this long before it expires. The alert `QuorateCertificateExpiring` uses the same
/// time.
const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 86_400);

const REMEDY: &str = "replace tls.certificate_file and tls.key_file; the node reloads them within seconds";

pub(super) fn faults(facts: &Facts) -> Vec<Finding> {
    let problems = facts.certificate_problems.iter().map(|(id, problem)| {
        let cause = format!("node {id} has a certificate problem: {problem}");
        Subject::Node(*id).found(Rule::CertificateProblem, cause, REMEDY)
    });
    // A certificate that has already expired is in `certificate_problems`, so it isn't reported again here.
    let expiring = facts.certificates_expire_in.iter().filter(|(_, left)| !left.is_zero() && **left < EXPIRY_WARNING);
    let expiring = expiring.map(|(id, left)| {
        let left = duration_text(Duration::from_secs(left.as_secs().next_multiple_of(60)));
        let cause = format!("the certificate of node {id} expires in {left}");
        Subject::Node(*id).found(Rule::CertificateExpiring, cause, REMEDY)
    });
    problems.chain(expiring).collect()
}
