package main

import (
	"bufio"
	"bytes"
	"encoding/json/v2"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"

	quorate "example.com/quorate/sdks/go"
)

// runCLI runs `quorate`, and passes each line of its output to each, unless that is nil.
func runCLI(input io.Reader, each func(line []byte), arguments ...string) {
	command := exec.Command(os.Getenv("QUORATE_BIN"), arguments...)
	command.Stdin, command.Stderr = input, os.Stderr
	output := must(command.StdoutPipe())
	check(command.Start())
	eachLine(output, each)
	check(command.Wait())
}

func eachLine(text io.Reader, each func(line []byte)) {
	lines := bufio.NewScanner(text)
	lines.Buffer(make([]byte, 64<<10), 16<<20)
	for lines.Scan() {
		if each != nil {
			each(lines.Bytes())
		}
	}
	check(lines.Err())
}

func decode[T any](text []byte) (value T) {
	check(json.Unmarshal(text, &value, json.MatchCaseInsensitiveNames(true)))
	return value
}

// A cliTopic uses the SDK for what isn't measured.
type cliTopic struct{ *sdkTopic }

func (cliTopic) publish(number int) { runCLI(nil, nil, "pub", name, string(payload(number))) }

func (cliTopic) send() {
	var lines bytes.Buffer
	for number := 1; number < count; number++ {
		lines.Write(append(payload(number), '\n'))
	}
	runCLI(&lines, nil, "pub", name)
}

func (cliTopic) consume(all *tally) {
	runCLI(nil, func(line []byte) { all.take(line) }, "sub", name, "--count", strconv.Itoa(count), "-o", "raw")
}

func (cliTopic) read(all *tally) {
	runCLI(nil, func(line []byte) { all.take(line) }, "read", name, "--from", "earliest", "--exit", "-o", "raw")
}

// A cliStore only lists through the command line.
type cliStore struct{ sdkStore }

func (cliStore) list(prefix string, each func([]byte)) {
	value := func(line []byte) { each([]byte(decode[struct{ Value string }](line).Value)) }
	runCLI(nil, value, "kv", "ls", name, "--prefix", prefix, "-o", "json")
}

func applyResources() {
	provision(func(_ *quorate.Client, names []string) {
		var file bytes.Buffer
		for _, each := range names {
			fmt.Fprintf(&file, "[[topic]]\nname = %[1]q\n[[subscription]]\nname = %[1]q\ntopic = %[1]q\n", each)
		}
		runCLI(&file, nil, "apply", "--file", "-")
	})
}
