//! The programs and libraries that tasks need from the system, and how each is found.

use crate::steps::{Done, Failure};
use crate::workspace::Workspace;
use std::env;
use std::process::Stdio;

/// If this variable is set, as in CI, a missing tool is a failure instead of a reason to skip.
const REQUIRED: &str = "QUORATE_REQUIRE_TOOLS";

/// A program or library of the system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tool {
    pub(crate) name: &'static str,
    /// A shell command that succeeds if the tool is usable. `$0` is the name.
    probe: &'static str,
    pub(crate) source: Source,
}

/// How a missing tool is installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    /// From these Debian packages, separated by blanks.
    Packages(&'static str),
    /// From this Debian package, unpacked into the target directory: installing it would start a service.
    Unpacked(&'static str),
    /// From this Go package with its version, compiled into the target directory.
    Go(&'static str),
    /// By the user, with this advice.
    Manual(&'static str),
}

pub(crate) const fn program(name: &'static str, packages: &'static str) -> Tool {
    Tool { name, probe: r#"command -v "$0" || test -x "/usr/sbin/$0""#, source: Source::Packages(packages) }
}

const fn manual(name: &'static str, advice: &'static str) -> Tool {
    Tool { source: Source::Manual(advice), ..program(name, "") }
}

/// RocksDB needs a C++ compiler, and its bindings need libclang.
pub(crate) const FOR_BUILDING: [Tool; 2] = [
    program("c++", "g++"),
    // clang is installed with it, because it compiles RocksDB in two thirds of GCC's time.
    Tool {
        probe: r#"test -e "$LIBCLANG_PATH" || ls -d /usr/lib*/libclang[.-]* /usr/lib*/*/libclang[.-]* \
            /usr/lib*/llvm*/lib*/libclang[.-]* /usr/local/lib*/libclang[.-]* | grep -v -e -cpp"#,
        ..program("libclang", "libclang-dev clang")
    },
];

pub(crate) const CURL: Tool = program("curl", "curl");
pub(crate) const XZ: Tool = program("xz", "xz-utils");
pub(crate) const JQ: Tool = program("jq", "jq");
pub(crate) const KCAT: Tool = program("kcat", "kcat");
pub(crate) const OPENSSL: Tool = program("openssl", "openssl");
pub(crate) const SCRIPT: Tool = program("script", "bsdutils");
pub(crate) const MKFS: Tool = program("mkfs.ext4", "e2fsprogs");
pub(crate) const BROWSER: Tool =
    Tool { probe: "chromedriver --version", ..program("chromedriver", "chromium chromium-driver") };
/// The scripts that inject faults or make the Debian package also run with Debian's older Python.
pub(crate) const ANY_PYTHON: Tool = program("python3", "python3");
pub(crate) const PYTHON: Tool = Tool {
    probe: "python3 -c 'import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 15))'",
    ..manual("Python 3.15 or later, with venv", "from python.org or conda-forge")
};
pub(crate) const GO: Tool = Tool {
    probe: r"go env GOVERSION | grep -E '^go1\.(2[7-9]|[3-9][0-9]|[0-9]{3})'",
    ..manual("Go 1.27 or later", "from go.dev")
};
pub(crate) const PROMETHEUS: Tool = Tool {
    name: "prometheus",
    probe: "command -v prometheus && command -v promtool",
    source: Source::Unpacked("prometheus"),
};
pub(crate) const NODE: Tool = Tool {
    probe: "command -v npm && node -e 'process.exit(Number(parseInt(process.versions.node) < 26))'",
    ..manual("Node.js 26 or later, with npm", "from nodejs.org")
};
pub(crate) const POSTGRES: Tool =
    Tool { probe: "command -v psql && ls /usr/lib/postgresql/*/bin/initdb", ..program("PostgreSQL", "postgresql") };
pub(crate) const GRPC: Tool = Tool {
    probe: "command -v grpc_python_plugin && test -d /usr/include/google/protobuf && /usr/bin/python3 -c 'import grpc' && ruby -rgrpc -e ''",
    ..program("gRPC for Python and Ruby", "python3-grpcio ruby-grpc protobuf-compiler-grpc libprotobuf-dev")
};

pub(crate) const TOXIPROXY: Tool = Tool {
    source: Source::Go("github.com/Shopify/toxiproxy/v2/cmd/server@v2.13.0"),
    ..program("toxiproxy-server", "")
};

pub(crate) const NATS: Tool =
    Tool { source: Source::Go("github.com/nats-io/nats-server/v2@v2.15.3"), ..program("nats-server", "") };
pub(crate) const ETCD: Tool = Tool { source: Source::Unpacked("etcd-server"), ..program("etcd", "") };

pub(crate) const IP: Tool = program("ip", "iproute2");

/// These change networks, disks, clocks and system calls. A chaos run skips the faults whose tools are missing.
pub(crate) const FOR_FAULTS: [Tool; 7] = [
    IP,
    MKFS,
    ANY_PYTHON,
    program("nft", "nftables"),
    program("ethtool", "ethtool"),
    program("strace", "strace"),
    program("faketime", "faketime"),
];

pub(crate) const DPKG_DEV: Tool = program("dpkg-shlibdeps", "dpkg-dev");
pub(crate) const FOR_PACKAGE_TESTS: [Tool; 5] =
    [IP, PYTHON, MAVEN, program("buildah", "buildah"), program("mmdebstrap", "mmdebstrap")];

pub(crate) const SHELLCHECK: Tool = program("shellcheck", "shellcheck");
pub(crate) const TSC: Tool = program("tsc", "node-typescript");
pub(crate) const MAVEN: Tool = manual("mvn", "Maven 3.10, with Java 25");
pub(crate) const CARGO_DENY: Tool = manual("cargo-deny", "`.ci/install-tools` installs it");
pub(crate) const RUFF: Tool = Tool { name: "ruff", ..CARGO_DENY };
pub(crate) const BIOME: Tool = Tool { name: "biome", ..CARGO_DENY };

impl Tool {
    fn is_present(&self, workspace: &Workspace) -> bool {
        let mut probe = workspace.command("sh");
        probe.args(["-c", self.probe, self.name]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        probe.status().is_ok_and(|status| status.success())
    }
}

/// Returns the tools that aren't usable, each once.
pub(crate) fn missing(workspace: &Workspace, tools: &[Tool]) -> Vec<Tool> {
    let mut tools = tools.to_vec();
    tools.sort_unstable();
    tools.dedup();
    tools.retain(|tool| !tool.is_present(workspace));
    tools
}

/// Names the tools, and where each comes from.
pub(crate) fn listed(tools: &[Tool]) -> String {
    let item = |Tool { name, source, .. }: &Tool| match source {
        Source::Packages(packages) | Source::Unpacked(packages) => format!("{name} (Debian: {packages})"),
        Source::Go(package) => format!("{name} (Go: {package})"),
        Source::Manual(advice) => format!("{name} ({advice})"),
    };
    Vec::from_iter(tools.iter().map(item)).join(", ")
}

/// Runs `check` if all `tools` are usable. Otherwise it is skipped, or fails in CI.
pub(crate) fn with(
    workspace: &Workspace,
    tools: &[Tool],
    check: impl FnOnce() -> Result<Done, Failure>,
) -> Result<Done, Failure> {
    let missing = missing(workspace, tools);
    if missing.is_empty() { check() } else { without(&missing, env::var_os(REQUIRED).is_some()) }
}

fn without(missing: &[Tool], is_required: bool) -> Result<Done, Failure> {
    if is_required {
        return Err(Failure::new(format!("Missing: {}.", listed(missing)), format!("{REQUIRED} forbids skipping.")));
    }
    Ok(Done::Skipped(format!("needs {}", listed(missing))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_tool_fails_only_if_tools_are_required() {
        assert!(matches!(without(&[KCAT], false), Ok(Done::Skipped(why)) if why == "needs kcat (Debian: kcat)"));
        assert!(without(&[GO], true).is_err());
    }

    #[test]
    fn a_program_is_found_whatever_its_package_is_called() {
        let present = program("sh", "no-such-package");
        let absent = program("no-such-program", "dash");
        assert_eq!(missing(&Workspace::find().expect("a clone"), &[absent, present, absent]), [absent]);
    }

    #[test]
    fn the_version_of_go_is_compared_as_a_number() {
        let is_recent = |version: &str| {
            let probe = format!("go() {{ echo {version}; }}; {}", GO.probe).leak();
            Tool { probe, ..GO }.is_present(&Workspace::find().expect("a clone"))
        };
        assert_eq!(["go1.27.5", "go1.100", "go1.9.7", "go1.26", ""].map(is_recent), [true, true, false, false, false]);
    }
}
