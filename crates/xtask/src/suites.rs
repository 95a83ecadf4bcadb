//! `cargo xtask test`: installs and builds what the chosen suites need, and runs their tests side by side.

pub(crate) mod processor_time;
mod queue;
mod report;
pub(crate) mod table;

use self::queue::{Job, Sharing};
use self::table::{BASIC, EXTENDED, Part, Suite, Tests};
use crate::programs::{self, TestProgram};
use crate::steps::{Done, Failure, Steps, run};
use crate::tasks::LOCKED_ADVICE;
use crate::tools::{self, Tool};
use crate::workspace::Workspace;
use crate::{clients, features, kafka, setup};
use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser};
use std::collections::BTreeSet;
use std::process::Command;

#[derive(Args)]
pub(crate) struct Test {
    /// One suite, or a set of them
    #[arg(default_value = "basic", value_parser = suite_names())]
    suite: String,
    /// Run only the tests whose names contain this text. With a set of suites, it selects only Rust tests
    filter: Option<String>,
    /// Leave this suite out of the set
    #[arg(long, value_name = "SUITE", value_parser = PossibleValuesParser::new(table::suites().map(|it| it.name)))]
    without: Vec<String>,
    /// Only install the tools, and build the tests
    #[arg(long)]
    no_run: bool,
}

fn suite_names() -> PossibleValuesParser {
    let with_suites = |set, about, suites: &'static [Suite]| {
        [(set, about)].into_iter().chain(suites.iter().map(|it| (it.name, it.about)))
    };
    let basic = with_suites("basic", "all suites down to `extended`; they need only basic tools", BASIC);
    let extended = with_suites("extended", "all suites below", EXTENDED);
    PossibleValuesParser::new(basic.chain(extended).map(|(name, about)| PossibleValue::new(name).help(about)))
}

impl Test {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let mut suites: Vec<&Suite> = match self.suite.as_str() {
            "basic" => BASIC.iter().collect(),
            "extended" => EXTENDED.iter().collect(),
            name => table::suites().filter(|suite| suite.name == name).collect(),
        };
        suites.retain(|suite| !self.without.iter().any(|name| name == suite.name));
        let selection = Selection { suites, filter: self.filter.unwrap_or_default() };
        let mut workspace = Workspace::find()?;
        let mut steps = Steps::new(if self.no_run { 4 } else { 5 });
        setup::prepare_build(&mut workspace, &mut steps)?;
        let programs = selection.prepare(&workspace, &mut steps)?;
        if self.no_run {
            return steps.finish("test", "");
        }
        steps.run("tests", || selection.run(&workspace, &programs))?;
        if self.suite == "basic" {
            let others = Vec::from_iter(EXTENDED.iter().map(|suite| suite.name)).join(", ");
            println!("\n`cargo xtask test extended` runs the other suites: {others}.");
        }
        steps.finish("test", "")
    }
}

/// The tests of one run.
pub(crate) struct Selection {
    pub(crate) suites: Vec<&'static Suite>,
    /// Empty: all tests of the suites.
    pub(crate) filter: String,
}

impl Selection {
    /// Each part with the name of its suite. A script's tests can't be listed, so it gets a filter only if its suite
    /// was named, and has no other part.
    fn parts(&self) -> impl Iterator<Item = (&'static str, &'static Part)> {
        let has_scripts = self.filter.is_empty() || matches!(self.suites[..], [suite] if suite.parts.len() == 1);
        let parts = self.suites.iter().flat_map(|suite| suite.parts.iter().map(|part| (suite.name, part)));
        parts.filter(move |(_, part)| has_scripts || matches!(part.tests, Tests::Rust(..)))
    }

    /// All tools that the tests use.
    pub(crate) fn tools(&self) -> Vec<Tool> {
        self.parts().flat_map(|(_, part)| [part.tools, part.optional_tools].concat()).collect()
    }

    /// Installs tools and builds programs, in two steps. Returns the test programs.
    pub(crate) fn prepare(&self, workspace: &Workspace, steps: &mut Steps) -> Result<Vec<TestProgram>, Failure> {
        steps.run("tools of the tests", || setup::try_install(workspace, &self.tools()))?;
        let mut targets = BTreeSet::new();
        let mut others = BTreeSet::<&str>::new();
        let mut built = Vec::new();
        for (_, part) in self.parts() {
            others.extend(part.programs);
            if let Tests::Rust(target, _) = part.tests {
                targets.extend(target.arguments());
            }
        }
        steps.run("build", || {
            if !targets.is_empty() {
                let arguments =
                    ["--locked"].into_iter().chain(features::SHARED).chain(targets.iter().map(String::as_str));
                built = programs::build(workspace, &Vec::from_iter(arguments), LOCKED_ADVICE)?;
            }
            if !others.is_empty() {
                run(workspace.cargo(&features::BUILD_LIKE_TESTS).args(others), LOCKED_ADVICE)?;
            }
            if self.tools().contains(&tools::MAVEN) && tools::missing(workspace, &[tools::MAVEN]).is_empty() {
                kafka::compile(workspace)?;
            }
            if self.parts().any(|(_, part)| matches!(part.tests, Tests::Clients(_)))
                && tools::missing(workspace, &[tools::PYTHON]).is_empty()
            {
                clients::build_python_sdk(workspace)?;
            }
            Ok(Done::Passed)
        })?;
        Ok(built)
    }

    /// Runs the tests, and prints the report.
    pub(crate) fn run(&self, workspace: &Workspace, programs: &[TestProgram]) -> Result<Done, Failure> {
        let mut jobs = Vec::new();
        let mut skipped = Vec::new();
        for (suite, part) in self.parts() {
            let missing = tools::missing(workspace, part.tools);
            for name in self.job_names(workspace, part, programs)? {
                if missing.is_empty() {
                    let command = command(workspace, &part.tests, &name, programs)?;
                    jobs.push(Job { suite, name, command, sharing: sharing(workspace, part) });
                } else {
                    skipped.push(format!("{suite} {name}: needs {}", tools::listed(&missing)));
                }
            }
        }
        if jobs.is_empty() && skipped.is_empty() {
            return Err(self.no_match(workspace, programs)?);
        }
        let outputs = workspace.built("tests", "");
        println!("  {} jobs; their output is in {}", jobs.len(), outputs.display());
        let outcomes = queue::run(jobs, &outputs, &processor_time::wrapper());
        if let [outcome] = &outcomes[..]
            && outcome.passed
            && report::ran_no_test(outcome.job.suite, &outcome.output)
        {
            return Err(self.no_match(workspace, programs)?);
        }
        println!("{}", report::summary(&outcomes, skipped).join("\n"));
        if outcomes.is_empty() {
            return Err(Failure::new("All selected tests were skipped.", "Install the tools named above."));
        }
        report::verdict(&outcomes).map(|()| Done::Passed)
    }

    /// The selected tests of a Rust program, or the filter of a script.
    fn job_names(&self, workspace: &Workspace, part: &Part, programs: &[TestProgram]) -> Result<Vec<String>, Failure> {
        let Tests::Rust(target, prefixes) = part.tests else { return Ok(vec![self.filter.clone()]) };
        let program = find(programs, &target.name())?;
        let mut tests = program.tests(workspace)?;
        if let Some(prefix) = prefixes.iter().find(|prefix| !tests.iter().any(|test| test.starts_with(**prefix))) {
            return Err(Failure::new(format!("No test of {} begins with {prefix}.", program.name), TABLE_ADVICE));
        }
        let is_own = |test: &str| table::owner(&program.name, test).is_some_and(|(_, owner)| owner.tests == part.tests);
        tests.retain(|test| test.contains(&self.filter) && is_own(test));
        Ok(tests)
    }

    /// The failure of a filter that matches no test. It names the suites in which it matches a test of these programs.
    fn no_match(&self, workspace: &Workspace, programs: &[TestProgram]) -> Result<Failure, Failure> {
        let mut advice = BTreeSet::new();
        for program in programs {
            let tests = program.tests(workspace)?.into_iter().filter(|test| test.contains(&self.filter));
            let suites = tests.filter_map(|test| table::owner(&program.name, &test));
            advice.extend(suites.map(|(suite, _)| format!("The suite `{}` has such a test. ", suite.name)));
        }
        let advice = String::from_iter(advice) + "`cargo xtask test --help` lists the suites.";
        Ok(Failure::new(format!("No test's name contains {:?}.", self.filter), advice))
    }
}

const TABLE_ADVICE: &str = "Correct crates/xtask/src/suites/table.rs.";

fn find<'a>(programs: &'a [TestProgram], name: &str) -> Result<&'a TestProgram, Failure> {
    let found = programs.iter().find(|program| program.name == name);
    found.ok_or_else(|| Failure::new(format!("There is no test program {name}."), TABLE_ADVICE))
}

/// A part that can't get a network namespace on this machine takes turns for the machine's ports.
fn sharing(workspace: &Workspace, part: &Part) -> Sharing {
    let probe = || workspace.command(workspace.root.join("sdks/own-network.sh")).arg("true").output();
    match part.sharing {
        Sharing::OwnNetwork if !probe().is_ok_and(|output| output.status.success()) => Sharing::DevPorts,
        sharing => sharing,
    }
}

/// The command of the job with this name.
fn command(workspace: &Workspace, tests: &Tests, name: &str, programs: &[TestProgram]) -> Result<Command, Failure> {
    let (mut command, filter_option) = match *tests {
        Tests::Rust(target, _) => {
            let mut test = find(programs, &target.name())?.command(workspace);
            test.arg("--show-output");
            (test, "--exact")
        }
        Tests::Script(words, filter_option) => {
            let mut script = workspace.command(workspace.root.join(words[0]));
            script.args(&words[1..]);
            script.env("QUORATE_BIN", workspace.quorate()).env("CARGO_TARGET_DIR", &workspace.target);
            (script, filter_option)
        }
        Tests::Clients(markers) => {
            let mut pytest = clients::pytest(workspace);
            pytest.args(["-m", markers]);
            (pytest, "-k")
        }
        Tests::DocExamples => (workspace.cargo(&["test", "--locked", "--workspace", "--doc"]), "--"),
    };
    if !name.is_empty() {
        command.args([filter_option, name]);
    }
    Ok(command)
}
