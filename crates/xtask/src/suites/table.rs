//! The suites, and the tests that belong to each. Long suites stand first, because jobs start in this order.

use super::queue::Sharing;
use crate::tools::{
    self, ANY_PYTHON, BROWSER, CURL, GO, GRPC, IP, JQ, KCAT, MAVEN, MKFS, NODE, OPENSSL, POSTGRES, PROMETHEUS, PYTHON,
    SCRIPT, Tool, XZ,
};
use Target::{Bin, Lib, Test};

/// A named set of tests.
pub(crate) struct Suite {
    pub(crate) name: &'static str,
    pub(super) about: &'static str,
    pub(super) parts: &'static [Part],
}

/// Tests that have the same needs.
pub(super) struct Part {
    pub(super) tests: Tests,
    /// The tests are skipped without these.
    pub(super) tools: &'static [Tool],
    /// The tests do more with these, and report themselves what they skip.
    pub(super) optional_tools: &'static [Tool],
    /// Arguments of `cargo build` for the programs that the tests start.
    pub(super) programs: &'static [&'static str],
    pub(super) sharing: Sharing,
}

#[derive(PartialEq, Eq)]
pub(super) enum Tests {
    /// The tests of a program whose names begin with one of these prefixes. Without any: all that no other part has.
    Rust(Target, &'static [&'static str]),
    /// A script with its arguments, and its option that takes a filter.
    Script(&'static [&'static str], &'static str),
    /// The tests with outside clients that this expression of pytest's markers selects.
    Clients(&'static str),
    /// The examples in doc comments.
    DocExamples,
}

/// A test program, by its package and its name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Lib(&'static str),
    Bin(&'static str, &'static str),
    Test(&'static str, &'static str),
}

const CLI: Target = Test("quorate-cli", "cli");
const MODEL: Target = Test("quorate-model", "model");
const SIMULATION: Target = Test("quorate-jepsen", "simulation");
const STORAGE: Target = Test("quorate-storage", "storage");
const QUORATE: &[&str] = &["--bin=quorate"];

/// The modules of `cli` in which some tests run curl.
const WITH_CURL: &[&str] = &[
    "access::",
    "at_rest::",
    "backup::",
    "blobs::",
    "consumer_groups::",
    "controls::",
    "deduplication_window::",
    "diagnose::",
    "hostile::",
    "http::",
    "kafka_records::",
    "leases::pulled",
    "neighbours::a_careless",
    "neighbours::recovery::",
    "open_files::",
    "publisher_id::",
    "references::",
    "repair::",
    "resumed_reads::",
    "routes::",
    "stream_deletion::",
    "streams::",
    "tls::",
    "trace::",
    "transactions::",
];

/// The simulation's tests that run several seeds with random faults, apart from those of the suite `simulation`.
const SEEDS: &[&str] = &[
    "regression_seeds",
    "thirty_mixed_seeds",
    "simulations_with_",
    "all_messages_are_settled",
    "a_machine_that_lost_its_disk",
    "a_misbehaving_client",
    "clusters_",
    "disks_are_lost",
    "entries_that_are_damaged",
    "replicas_move",
    "rewrites_change_no_result",
    "routes_forward",
    "a_store_stays_linearizable",
    "ageing::",
];

/// These suites need only the tools of the build, curl and xz.
pub(crate) const BASIC: &[Suite] = &[
    Suite {
        name: "cli",
        about: "the command line, with clusters of processes",
        parts: &[
            some(CLI, WITH_CURL).needs(&[CURL]),
            some(CLI, &["old_data::"]).needs(&[XZ]),
            all(CLI),
            all(Lib("quorate-commands")),
        ],
    },
    Suite {
        name: "simulation",
        about: "the checkers, and a few seeds",
        parts: &[
            some(
                SIMULATION,
                &[
                    "correct_disks_survive",
                    "disks_that_acknowledge_before",
                    "a_run_without_enough",
                    "streams_are_linearizable",
                    "kafka_clients_lose_nothing",
                ],
            )
            .shares(Sharing::Background),
            all(Lib("quorate-jepsen")),
        ],
    },
    Suite {
        name: "nodes",
        about: "every service, with nodes in one process",
        parts: &[all(Test("quorate-server", "server")), all(Test("quorate-server", "founding"))],
    },
    Suite {
        name: "storage",
        about: "logs, crashes, damage and encryption",
        parts: &[all(STORAGE), all(Lib("quorate-storage")), all(Lib("quorate-encryption"))],
    },
    Suite { name: "consensus", about: "Raft groups and their network", parts: &[all(Lib("quorate-consensus"))] },
    Suite { name: "docs", about: "the examples in doc comments", parts: &[part(Tests::DocExamples)] },
    Suite {
        name: "model",
        about: "state machines, formats and shared types",
        parts: &[all(MODEL), all(Lib("quorate-model")), all(Lib("quorate-types"))],
    },
    Suite { name: "archive", about: "the unit tests of backups", parts: &[all(Lib("quorate-archive"))] },
    Suite { name: "filter", about: "the expressions of filters and routes", parts: &[all(Lib("quorate-filter"))] },
    Suite { name: "broker", about: "the broker's unit tests", parts: &[all(Lib("quorate-broker"))] },
    Suite {
        name: "protocols",
        about: "the unit tests of front ends and listeners",
        parts: &[
            all(Lib("quorate-api")),
            all(Lib("quorate-gateway")),
            all(Lib("quorate-kafka")),
            all(Lib("quorate-kafka-wire")),
            all(Lib("quorate-objects")),
            all(Lib("quorate-pubsub")),
            all(Lib("quorate-schema")),
            all(Lib("quorate-server")),
        ],
    },
    Suite {
        name: "rust",
        about: "the Rust SDK",
        parts: &[all(Lib("quorate-client")), all(Test("quorate-client", "against_fake_cluster"))],
    },
    Suite {
        name: "xtask",
        about: "the automation and the benchmarks' code",
        parts: &[all(Bin("xtask", "xtask")), all(Lib("quorate-benches"))],
    },
];

/// These suites need further tools or root, or take long.
pub(crate) const EXTENDED: &[Suite] = &[
    Suite {
        name: "python",
        about: "the Python SDK, and the examples of the current and the released manual",
        parts: &[Part {
            optional_tools: &[CURL, GO, IP, JQ, NODE, OPENSSL, POSTGRES, PROMETHEUS, tools::TOXIPROXY],
            ..sdk(&["sdks/python/check.sh"], "-k").needs(&[PYTHON])
        }],
    },
    Suite {
        name: "go",
        about: "the Go SDK",
        parts: &[Part {
            optional_tools: &[IP],
            ..sdk(&["sdks/go/check.sh"], "-run").needs(&[GO]).shares(Sharing::OwnNetwork)
        }],
    },
    Suite {
        name: "scenarios",
        about: "the same scenarios with all three SDKs",
        parts: &[Part {
            optional_tools: &[GO],
            programs: &["--bin=quorate", "--bin=harness"],
            ..sdk(&["sdks/scenarios/check.sh"], "-k").needs(&[PYTHON])
        }],
    },
    Suite {
        name: "size",
        about: "the budget for the development program's code",
        parts: &[some(CLI, &["code_size::"])],
    },
    Suite {
        name: "clients",
        about: "Pub/Sub's and Kafka's clients for Python, and Java's share consumer",
        parts: &[clients("not all_clients").needs(&[PYTHON, KCAT, OPENSSL, MAVEN, PROMETHEUS])],
    },
    Suite {
        name: "chaos",
        about: "real nodes and file systems under faults",
        parts: &[
            Part {
                optional_tools: &tools::FOR_FAULTS,
                programs: QUORATE,
                ..all(Test("quorate-jepsen", "chaos")).shares(Sharing::HeavyLoad)
            },
            some(STORAGE, &["disk::mounted::"]).needs(&[MKFS, ANY_PYTHON]),
        ],
    },
    Suite {
        name: "simulated",
        about: "fixed scenarios in the simulation: queues, compaction, the tier, zones and more",
        parts: &[all(SIMULATION).shares(Sharing::Background)],
    },
    Suite {
        name: "reference",
        about: "the reference model: the saved sequences, and those of one seed",
        parts: &[some(SIMULATION, &["reference::"]).shares(Sharing::Background)],
    },
    Suite {
        name: "seeds",
        about: "the simulation's other seeds, and its longest scenarios",
        parts: &[some(SIMULATION, SEEDS).shares(Sharing::Background)],
    },
    Suite {
        name: "slow",
        about: "memory, scale, disasters, further share consumers, and the SDK's examples and packages",
        parts: &[
            some(CLI, &["memory::", "scale::", "delivery::", "neighbours::slow_readers"])
                .needs(&[CURL])
                .shares(Sharing::HeavyLoad),
            some(CLI, &["lost_majority::", "blobs::transfers_continue", "continued::", "disasters::"]).needs(&[CURL]),
            some(MODEL, &["access::shares::labels_cannot"]).shares(Sharing::Background),
            some(CLI, &["readme::the_rust_examples_compile"]).shares(Sharing::Background),
            Part { programs: &["--package=quorate-client"], ..some(CLI, &["examples::"]) },
            clients("slow").needs(&[PYTHON, GO, MAVEN]),
        ],
    },
    Suite {
        name: "console",
        about: "the console, in Chromium",
        parts: &[some(CLI, &["console::"]).needs(&[BROWSER, CURL, IP])],
    },
    Suite {
        name: "outside",
        about: "Prometheus, OpenSSL, jq, a terminal, a network namespace, and the manual's programs in other languages",
        parts: &[
            some(CLI, &["monitoring::"]).needs(&[PROMETHEUS, CURL]),
            some(CLI, &["grpc::"]).needs(&[GRPC]),
            some(CLI, &["sagas::a_python_worker"]).needs(&[PYTHON]),
            some(CLI, &["operations::a_failed_token_refresh"]).needs(&[JQ]),
            some(CLI, &["plaintext::"]).needs(&[IP, CURL]),
            some(CLI, &["terminal::"]).needs(&[SCRIPT]),
            some(CLI, &["access::tokens_are_checked"]).needs(&[OPENSSL, CURL]),
        ],
    },
];

const fn part(tests: Tests) -> Part {
    Part { tests, tools: &[], optional_tools: &[], programs: &[], sharing: Sharing::Parallel }
}

const fn all(target: Target) -> Part {
    some(target, &[])
}

const fn some(target: Target, prefixes: &'static [&'static str]) -> Part {
    part(Tests::Rust(target, prefixes))
}

const fn sdk(script: &'static [&'static str], filter_option: &'static str) -> Part {
    Part { programs: QUORATE, ..part(Tests::Script(script, filter_option)).shares(Sharing::DevPorts) }
}

const fn clients(markers: &'static str) -> Part {
    Part { programs: QUORATE, ..part(Tests::Clients(markers)) }
}

impl Part {
    const fn needs(self, tools: &'static [Tool]) -> Self {
        Self { tools, ..self }
    }

    const fn shares(self, sharing: Sharing) -> Self {
        Self { sharing, ..self }
    }
}

impl Target {
    /// The name under which cargo reports the program.
    pub(super) fn name(self) -> String {
        match self {
            Lib(package) => package.replace('-', "_"),
            Bin(_, name) | Test(_, name) => name.to_owned(),
        }
    }

    /// The arguments of `cargo test` that build it.
    pub(super) fn arguments(self) -> [String; 2] {
        let (package, target) = match self {
            Lib(package) => (package, "--lib".to_owned()),
            Bin(package, name) => (package, format!("--bin={name}")),
            Test(package, name) => (package, format!("--test={name}")),
        };
        [format!("--package={package}"), target]
    }
}

pub(crate) fn suites() -> impl Iterator<Item = &'static Suite> {
    EXTENDED.iter().chain(BASIC)
}

/// Finds the part that has a test of the program with this name. Of two matching prefixes, an extended suite's wins.
pub(super) fn owner(program: &str, test: &str) -> Option<(&'static Suite, &'static Part)> {
    let find = |selects: &dyn Fn(&[&str]) -> bool| {
        let mut parts = suites().flat_map(|suite| suite.parts.iter().map(move |part| (suite, part)));
        parts.find(
            |(_, it)| matches!(it.tests, Tests::Rust(target, names) if selects(names) && target.name() == program),
        )
    };
    find(&|prefixes| prefixes.iter().any(|prefix| test.starts_with(prefix)))
        .or_else(|| find(&|prefixes| prefixes.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::programs::test_targets;
    use crate::workspace::Workspace;

    #[test]
    fn every_test_program_of_the_workspace_belongs_to_a_suite() {
        let targets = test_targets(&Workspace::find().expect("a clone")).expect("cargo runs");
        let names = Vec::from_iter(targets.iter().map(|(name, _)| name.as_str()));
        assert!(names.contains(&"xtask"), "{names:?}");
        for name in &names {
            assert!(owner(name, "a_new_test").is_some(), "no suite runs {name}");
            assert_eq!(names.iter().filter(|other| *other == name).count(), 1, "two programs are called {name}");
        }
    }

    #[test]
    fn a_prefix_takes_a_test_out_of_its_programs_suite() {
        let suite = |test| owner("cli", test).map(|(suite, _)| suite.name);
        assert_eq!(["console::a", "publish::console::a"].map(suite), [Some("console"), Some("cli")]);
        assert_eq!(["access::tokens_are_checked", "access::a"].map(suite), [Some("outside"), Some("cli")]);
    }
}
