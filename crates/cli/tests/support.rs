//! Test fixtures: real clusters, started and stopped through `quorate dev`.

mod kafka;
mod own_network;
mod ports;
mod waiting;

pub(crate) use kafka::Kafka;
pub(crate) use own_network::{HOST, in_own_network};
pub(crate) use ports::first_port;
pub(crate) use waiting::{at_least, eventually, reaches};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;
use tempfile::TempDir;

/// Timeout of any single command. It only detects hangs, so it is generous.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// An isolated home directory, with its own contexts and development cluster. The cluster is stopped on drop.
pub(crate) struct User {
    home: TempDir,
}

/// The output and exit code of a command.
pub(crate) struct CommandOutput {
    pub(crate) command: String,
    pub(crate) code: Option<i32>,
    pub(crate) out: Vec<u8>,
    pub(crate) err: String,
}

/// A cluster that lives as long as this value; torn down even when the test panics.
pub(crate) struct Cluster {
    user: User,
    pub(crate) nodes: Vec<Node>,
    _watchdog: Running,
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) client: String,
    pub(crate) metrics: String,
    pub(crate) config: PathBuf,
    pub(crate) log: PathBuf,
}

/// A child process that is killed when this value is dropped, unless it has exited.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

impl User {
    pub(crate) fn new() -> User {
        let user = User { home: tempfile::tempdir().expect("a home directory") };
        fs::create_dir(user.current_directory()).expect("a current directory");
        user
    }

    fn current_directory(&self) -> PathBuf {
        self.home.path().join("current")
    }

    /// Prepares a `quorate` command. It runs in a directory that must stay empty: dropping the user checks that.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.current_dir(self.current_directory());
        command.args(arguments).env_remove("QUORATE_SERVER").env("NO_COLOR", "1");
        // As in `quorate dev`, so that the nodes that tests start themselves work on a nearly full disk.
        command.env("QUORATE_STORAGE_MAX_RESERVE_BYTES", "256MiB");
        command.env("HOME", self.home.path()).env("TMPDIR", self.home.path());
        for variable in ["XDG_CONFIG_HOME", "XDG_STATE_HOME", "XDG_DATA_HOME"] {
            command.env(variable, self.home.path().join(variable));
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.run_with_input(arguments, b"")
    }

    pub(crate) fn run_with_input(&self, arguments: &[&str], input: &[u8]) -> CommandOutput {
        let mut child = self.command(arguments).stdin(Stdio::piped()).spawn().expect("quorate starts");
        let mut pipe = child.stdin.take().expect("its input is a pipe");
        let input = input.to_vec();
        // A command may exit without reading its input, so ignore write errors.
        thread::spawn(move || _ = pipe.write_all(&input));
        finish(child, arguments)
    }

    /// Starts a process that stops the cluster if the test is killed, such as by Ctrl-C. The process notices that
    /// because its standard input closes.
    fn watchdog(&self) -> Running {
        let mut shell = self.shell();
        shell.args(["-c", r#"read -r _; exec "$0" dev stop"#, env!("CARGO_BIN_EXE_quorate")]).process_group(0);
        Running(shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("a shell"))
    }

    /// Prepares a shell with this user's environment.
    fn shell(&self) -> Command {
        let mut shell = Command::new("sh");
        for (name, value) in self.command(&[]).get_envs() {
            match value {
                Some(value) => shell.env(name, value),
                None => shell.env_remove(name),
            };
        }
        shell
    }

    pub(crate) fn home(&self) -> &Path {
        self.home.path()
    }
}

/// Waits for a command to exit; panics after a timeout.
pub(crate) fn finish(child: Child, arguments: &[&str]) -> CommandOutput {
    let command = format!("quorate {}", arguments.join(" "));
    let pid = Pid::from_raw(i32::try_from(child.id()).expect("a process number"));
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || _ = sender.send(child.wait_with_output()));
    let output: Output = match receiver.recv_timeout(COMMAND_TIMEOUT) {
        Ok(output) => output.expect("its output can be read"),
        Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
            // The child isn't reaped yet, so its pid can't have been reused.
            _ = kill(pid, Signal::SIGKILL);
            panic!("`{command}` hangs: no end after {COMMAND_TIMEOUT:?}");
        }
    };
    let err = String::from_utf8_lossy(&output.stderr).into_owned();
    CommandOutput { command, code: output.status.code(), out: output.stdout, err }
}

impl CommandOutput {
    /// Asserts that the command succeeded.
    #[track_caller]
    pub(crate) fn ok(self) -> CommandOutput {
        assert_eq!(self.code, Some(0), "`{}` failed\n{}\n{}", self.command, self.text(), self.err);
        self
    }

    /// Asserts that the command failed with this code, and with these texts on standard error.
    #[track_caller]
    pub(crate) fn fails(self, code: i32, expected_texts: &[&str]) -> CommandOutput {
        assert_eq!(self.code, Some(code), "`{}`\n{}\n{}", self.command, self.text(), self.err);
        for word in expected_texts {
            assert!(self.err.contains(word), "`{}` doesn't say {word:?}:\n{}", self.command, self.err);
        }
        self
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.out).into_owned()
    }

    /// The lines of a `-o json` output.
    #[track_caller]
    pub(crate) fn objects(&self) -> Vec<Value> {
        let parse = |line: &str| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        self.text().lines().map(parse).collect()
    }

    /// The only line of a `-o json` output.
    #[track_caller]
    pub(crate) fn object(&self) -> Value {
        let mut objects = self.objects();
        assert_eq!(objects.len(), 1, "`{}`: {}", self.command, self.text());
        objects.remove(0)
    }
}

impl Cluster {
    /// Starts a cluster in a temporary directory, and waits until it is ready.
    pub(crate) fn start(nodes: usize) -> Cluster {
        Cluster::start_with(nodes, &[])
    }

    /// Starts a new cluster with options of `quorate dev`.
    pub(crate) fn start_with(nodes: usize, options: &[&str]) -> Cluster {
        let user = User::new();
        let count = nodes.to_string();
        let port = first_port().to_string();
        let start = ["dev", "--nodes", &count, "--first-port", &port, "--ephemeral", "--detach", "-o", "json"];
        let started = user.run(&[&start, options].concat()).ok().object();
        let nodes = started["nodes"].as_array().expect("a list of nodes").iter().map(Node::of).collect();
        Cluster { _watchdog: user.watchdog(), user, nodes }
    }

    pub(crate) fn user(&self) -> &User {
        &self.user
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.user.run(arguments)
    }

    /// Runs a command whose arguments contain no blanks.
    pub(crate) fn line(&self, line: &str) -> CommandOutput {
        self.run(&line.split(' ').collect::<Vec<_>>())
    }

    /// Starts a command in the background, with standard error in the file `log` of the home directory.
    pub(crate) fn background(&self, line: &str, log: &str) -> Running {
        let log = fs::File::create(self.user.home().join(log)).expect("a log file");
        let mut command = self.user.command(&line.split(' ').collect::<Vec<_>>());
        Running(command.stdout(Stdio::null()).stderr(log).spawn().expect("quorate starts"))
    }

    /// Starts a node that was killed, with further settings. Returns once it accepts connections, or has exited.
    pub(crate) fn start_server(&self, id: u64, settings: &[&str]) -> Running {
        let settings: String = settings.iter().map(|setting| format!(" --set {setting}")).collect();
        let Node { config, client, .. } = self.node(id);
        let mut node =
            self.background(&format!("server --config {}{settings}", config.display()), &format!("node-{id}.log"));
        eventually("the node listens", || {
            let has_exited = node.0.try_wait().expect("its status").is_some();
            (has_exited || std::net::TcpStream::connect(client).is_ok()).then_some(())
        });
        node
    }

    /// Restarts a node with changes to its configuration file. Each change is a section, a key, and the key's new
    /// value. `None` removes the key.
    pub(crate) fn reconfigure(&self, id: u64, changes: &[(&str, &str, Option<&str>)]) {
        let file = &self.node(id).config;
        let mut config: toml::Table = fs::read_to_string(file).expect("its file").parse().expect("TOML");
        for (section, key, value) in changes {
            let section = config.entry(*section).or_insert_with(|| toml::Table::new().into());
            let section = section.as_table_mut().expect("a section");
            section.remove(*key);
            section.extend(value.map(|value| ((*key).to_owned(), value.into())));
        }
        fs::write(file, config.to_string()).expect("the file can be written");
        self.line(&format!("dev kill {id}")).ok();
        self.line(&format!("dev restart {id}")).ok();
    }

    /// The data directory of a node.
    pub(crate) fn data_dir(&self, id: u64) -> PathBuf {
        let config: toml::Table = fs::read_to_string(&self.node(id).config).expect("its file").parse().expect("TOML");
        config["node"]["data_dir"].as_str().expect("a path").into()
    }

    /// The sum of a metric's series over the nodes that answer.
    pub(crate) fn metric(&self, series: &str) -> u64 {
        let of = |node: &Node| {
            let page = Command::new("curl")
                .args(["-s", &format!("{}/metrics", node.metrics)])
                .output()
                .expect("curl runs")
                .stdout;
            String::from_utf8_lossy(&page)
                .lines()
                .find_map(|line| line.strip_prefix(series)?.trim().parse::<u64>().ok())
        };
        self.nodes.iter().filter_map(of).sum()
    }

    pub(crate) fn servers(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.clone()).collect()
    }

    /// A client of the SDK, on the current runtime.
    pub(crate) fn client(&self) -> quorate_client::Client {
        quorate_client::Client::builder().servers(self.servers()).build().expect("valid addresses")
    }

    pub(crate) fn node(&self, id: u64) -> &Node {
        self.nodes.iter().find(|node| node.id == id).expect("a node of the cluster")
    }

    /// The process id of a node, if the node is running.
    pub(crate) fn pid(&self, id: u64) -> Option<Pid> {
        let rows = self.run(&["dev", "status", "-o", "json"]).ok().objects();
        let row = rows.into_iter().find(|row| row["node_id"] == id).expect("the node is listed");
        row["pid"].as_i64().map(|pid| Pid::from_raw(i32::try_from(pid).expect("a process number")))
    }

    /// The leader of a partition, once there is one.
    pub(crate) fn leader(&self, topic: &str, partition: usize) -> u64 {
        eventually("the partition has a leader", || {
            let topic = self.run(&["topic", "get", topic, "-o", "json"]).ok().object();
            topic["partition_status"][partition]["leader_node_id"].as_u64().filter(|leader| *leader != 0)
        })
    }

    /// Waits until every node is ready and every partition has a leader.
    pub(crate) fn wait_healthy(&self) {
        self.run(&["cluster", "health", "--wait"]).ok();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if thread::panicking() {
            for node in &self.nodes {
                let log = fs::read_to_string(&node.log).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                eprintln!("--- node {}, last lines:\n{}", node.id, lines[lines.len().saturating_sub(30)..].join("\n"));
            }
            return;
        }
        for node in &self.nodes {
            let log = fs::read_to_string(&node.log).unwrap_or_default();
            assert_eq!(log.lines().find(|line| line.contains(" task panicked")), None, "node {}", node.id);
        }
    }
}

/// Stops the user's cluster, and checks that no command wrote to the current directory.
impl Drop for User {
    fn drop(&mut self) {
        if self.home.path().join("XDG_STATE_HOME/quorate/dev.json").exists() {
            let stopped = self.command(&["dev", "stop"]).output();
            if !stopped.is_ok_and(|output| output.status.success()) {
                eprintln!("the cluster could not be stopped");
            }
        }
        // A second panic would abort, and hide the first.
        if !thread::panicking() {
            let files: Vec<_> = fs::read_dir(self.current_directory()).expect("it is still there").collect();
            assert!(files.is_empty(), "files in the current directory: {files:?}");
        }
    }
}

impl Node {
    fn of(row: &Value) -> Node {
        let text = |field: &str| row[field].as_str().unwrap_or_else(|| panic!("{field} in {row}")).to_owned();
        Node {
            id: row["node_id"].as_u64().expect("a number"),
            client: text("client"),
            metrics: text("metrics"),
            config: text("config").into(),
            log: text("log").into(),
        }
    }
}

/// The bytes of a message printed as JSON.
#[track_caller]
pub(crate) fn data(message: &Value) -> Vec<u8> {
    use base64::Engine;
    match (&message["data"], &message["data_base64"]) {
        (Value::String(text), Value::Null) => text.clone().into_bytes(),
        (Value::Null, Value::String(text)) => base64::engine::general_purpose::STANDARD.decode(text).expect("base64"),
        _ => panic!("a message has either data or data_base64: {message}"),
    }
}

/// Reads a file of the repository.
pub(crate) fn page(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)).expect("the page")
}

/// Returns the contents of a page's fenced code blocks in this language, in order.
pub(crate) fn blocks(page: &str, language: &str) -> Vec<String> {
    let opening = format!("```{language}\n");
    let after = page.split(&opening).skip(1);
    after.map(|rest| rest.split("```").next().unwrap_or_default().to_owned()).collect()
}

/// Runs shell commands like [`typed`], asserts that they succeed, and returns their standard output.
#[track_caller]
pub(crate) fn shell(cluster: &Cluster, directory: &Path, commands: &str) -> String {
    typed(cluster, directory, commands).ok().text()
}

/// Runs commands with `sh -e` in `directory`, as the cluster's user would type them. `PATH` begins with `directory`,
/// followed by the directory of the `quorate` program under test.
pub(crate) fn typed(cluster: &Cluster, directory: &Path, commands: &str) -> CommandOutput {
    let quorate = Path::new(env!("CARGO_BIN_EXE_quorate")).parent().expect("its directory");
    let others = std::env::var("PATH").expect("a search path");
    let mut shell = cluster.user().shell();
    shell.args(["-e", "-x", "-c", commands]).current_dir(directory);
    shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    shell.env("PATH", format!("{}:{}:{others}", directory.display(), quorate.display()));
    finish(shell.spawn().expect("a shell"), &[commands])
}
