//! Checks that the processor has the instructions that RocksDB's checksums are compiled for (`storage/build.rs`).
//!
//! Without them a node dies of an illegal instruction, possibly long after its start.

use std::fmt;

/// The instructions that the database needs, and that the processor doesn't report.
#[derive(Debug)]
pub struct MissingInstructions {
    /// Their names in `/proc/cpuinfo`.
    names: Vec<&'static str>,
    /// Whether the instructions probably work anyway. A hypervisor runs the guest's code on the real processor, and
    /// many hide instructions by default, so that a guest can move between machines. A node must still start there.
    pub may_be_hidden: bool,
}

impl MissingInstructions {
    /// The advice for the user.
    pub const REMEDY: &str =
        "use a newer processor; give a virtual machine or an emulator a newer processor model, or the host's";

    /// Returns `None` if this machine's processor has all instructions.
    #[must_use]
    pub fn of_this_processor() -> Option<Self> {
        Self::among(&needed_instructions(), has_hypervisor())
    }

    /// Takes the name of each needed instruction set, and whether the processor reports it.
    fn among(needed: &[(&'static str, bool)], may_be_hidden: bool) -> Option<Self> {
        let names = Vec::from_iter(needed.iter().filter(|(_, is_reported)| !is_reported).map(|(name, _)| *name));
        (!names.is_empty()).then_some(Self { names, may_be_hidden })
    }
}

impl fmt::Display for MissingInstructions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.names.join(", ");
        if self.may_be_hidden {
            write!(f, "this virtual machine doesn't report instructions that the database needs: {names}. ")?;
            f.write_str("The node will crash if the real processor lacks them too")
        } else {
            write!(f, "this processor lacks instructions that the database needs: {names}")
        }
    }
}

/// The instruction sets that RocksDB may use, and whether the processor has each. The first three are listed because
/// the compiler's option for SSE 4.2 also enables them.
#[cfg(target_arch = "x86_64")]
fn needed_instructions() -> Vec<(&'static str, bool)> {
    vec![
        ("ssse3", is_x86_feature_detected!("ssse3")),
        ("sse4_1", is_x86_feature_detected!("sse4.1")),
        ("popcnt", is_x86_feature_detected!("popcnt")),
        ("sse4_2", is_x86_feature_detected!("sse4.2")),
        ("pclmulqdq", is_x86_feature_detected!("pclmulqdq")),
    ]
}

/// On other processors, RocksDB chooses its instructions at run time.
#[cfg(not(target_arch = "x86_64"))]
fn needed_instructions() -> Vec<(&'static str, bool)> {
    Vec::new()
}

/// Whether the process runs under a hypervisor that may hide instructions. QEMU doesn't count: it names itself as the
/// hypervisor only when it emulates the processor, and then an unreported instruction is really missing.
#[cfg(target_arch = "x86_64")]
fn has_hypervisor() -> bool {
    let hypervisor = raw_cpuid::CpuId::new().get_hypervisor_info();
    hypervisor.is_some_and(|info| !matches!(info.identify(), raw_cpuid::Hypervisor::QEMU))
}

#[cfg(not(target_arch = "x86_64"))]
fn has_hypervisor() -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_names_only_the_missing_instructions() {
        assert!(MissingInstructions::among(&[("sse4_2", true), ("pclmulqdq", true)], false).is_none());

        let message = |may_be_hidden| {
            let missing = MissingInstructions::among(&[("sse4_2", true), ("pclmulqdq", false)], may_be_hidden);
            missing.expect("one is missing").to_string()
        };
        assert_eq!(message(false), "this processor lacks instructions that the database needs: pclmulqdq");
        assert!(message(true).contains("virtual machine") && message(true).contains(": pclmulqdq."));
    }

    #[cfg(target_arch = "x86_64")]
    #[test]
    fn every_instruction_set_that_the_checksums_are_compiled_for_is_checked() {
        let script = include_str!("../../storage/build.rs");
        assert!(script.contains(r#""x86_64" => (&["-msse4.2", "-mpclmul"],"#), "update `needed_instructions` too");

        let names = Vec::from_iter(needed_instructions().into_iter().map(|(name, _)| name));
        assert!(names.contains(&"sse4_2") && names.contains(&"pclmulqdq"), "{names:?}");
    }
}
