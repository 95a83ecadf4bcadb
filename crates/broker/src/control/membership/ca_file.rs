//! The file `ca.pem` in the data directory. It lets an operator get the CA's certificate without trusting the network.

use std::path::Path;
use std::{fs, io};

use super::authority::is_of_a_cluster;
use crate::net::node_tls::certificates_pem;

pub(super) const NAME: &str = "ca.pem";

/// Replaces the file atomically by these certificates (DER). Fails if it holds anything but the CAs of a cluster,
/// because the operator may have put a file of that name there.
pub(super) fn write(data_dir: &Path, authorities: &[u8]) -> io::Result<()> {
    let file = data_dir.join(NAME);
    let text = certificates_pem(authorities);
    match fs::read(&file) {
        Ok(found) if found == text.as_bytes() => return Ok(()),
        Ok(found) if !is_replaceable(&found) => return Err(io::Error::other("it has other contents")),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(_) | Err(_) => {}
    }

    let new = file.with_extension("pem.new");
    fs::write(&new, text)?;
    fs::rename(new, file)
}

/// An empty file is replaceable, because a crash can leave one.
fn is_replaceable(text: &[u8]) -> bool {
    let sections = pem::parse_many(text).unwrap_or_default();
    text.is_empty() || (!sections.is_empty() && sections.iter().all(|section| is_of_a_cluster(section.contents())))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::control::membership::authority::new_authority;

    #[test]
    fn only_the_authorities_of_a_cluster_are_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(NAME);
        let [first, second] = [(); 2].map(|()| new_authority().unwrap().0);
        for authorities in [first.clone(), [first.as_slice(), &second].concat(), second] {
            write(directory.path(), &authorities).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), certificates_pem(&authorities));
        }

        let foreign = rcgen::generate_simple_self_signed(["corp".to_owned()]).unwrap().cert.pem();
        for contents in [foreign.as_str(), "notes"] {
            fs::write(&file, contents).unwrap();
            assert!(write(directory.path(), &first).is_err());
            assert_eq!(fs::read_to_string(&file).unwrap(), contents);
        }
    }
}
