package quorate_test

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"example.com/quorate/sdks/go/quoratetest"
)

// TestTheGuide builds the guide's programs in a module that requires this one by `replace`, and runs them in
// the page's order. The page's single functions are only compiled.
func TestTheGuide(t *testing.T) {
	node := quoratetest.Start(t)
	f, module := &fixture{T: t}, t.TempDir()
	write := func(name, content string) {
		f.ok(os.MkdirAll(filepath.Dir(filepath.Join(module, name)), 0o755))
		f.ok(os.WriteFile(filepath.Join(module, name), []byte(content), 0o644))
	}
	// Compiling takes long if nothing is cached.
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	runGo := func(arguments ...string) {
		command := exec.CommandContext(ctx, "go", arguments...)
		command.Dir = module
		if output, err := command.CombinedOutput(); err != nil {
			t.Fatalf("go %s: %v\n%s", arguments, err, output)
		}
	}
	// With this module's requirements, no download is needed.
	const path = "example.com/quorate/sdks/go"
	write("go.mod", strings.Replace(string(must(os.ReadFile("go.mod"))), path, "guide", 1))
	write("go.sum", string(must(os.ReadFile("go.sum"))))
	runGo("mod", "edit", "-require", path+"@v0.0.0", "-replace", path+"="+must(os.Getwd()))

	guide := string(must(os.ReadFile("../../docs/clients/go.md")))
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```\n(?:```text\n(.*?)```)?").FindAllStringSubmatch(guide, -1)
	_, check, _ := strings.Cut(blocks[0][1], "func check")
	var programs [][]string
	var functions string
	for _, block := range blocks {
		switch code := block[1]; {
		case strings.HasPrefix(code, "package main"):
			directory := fmt.Sprint("program", len(programs))
			write(directory+"/main.go", code)
			if len(programs) > 0 {
				write(directory+"/check.go", "package main\nimport \"log\"\nfunc check"+check)
			}
			programs = append(programs, block)
		case strings.HasPrefix(code, "package shop"):
			write("shop/shop_test.go", code)
		case strings.HasPrefix(code, "func tracing"):
			// It needs OpenTelemetry, which this module doesn't require.
		default:
			functions += code
		}
	}
	f.equal(len(programs), 7)
	write("shop/shop.go", fmt.Sprintf("package shop\nimport (\"context\"; \"time\"; quorate %q)\n%s", path, functions))
	t.Setenv("QUORATE_BIN", must(filepath.Abs(must(exec.LookPath(cmp.Or(os.Getenv("QUORATE_BIN"), "quorate"))))))
	runGo("build", "-buildvcs=false", "-ldflags=-s -w", "-o", "bin/", "./...")
	runGo("test", "-vet=off", "./shop")

	must(node.Run("keyring", "create", filepath.Join(module, "shop.json"), "--signer", "shop"))
	for i, program := range programs {
		command := exec.CommandContext(ctx, filepath.Join(module, "bin", fmt.Sprint("program", i)))
		command.Dir, command.Env, command.Stderr = module, append(os.Environ(), node.Env()...), os.Stderr
		output := bufio.NewReader(must(command.StdoutPipe()))
		f.ok(command.Start())
		expected := slices.Collect(strings.Lines(program[2]))
		var printed []string
		if strings.Contains(program[1], "until Ctrl-C\n") {
			for range expected {
				printed = append(printed, must(output.ReadString('\n')))
			}
			f.ok(command.Process.Signal(os.Interrupt))
			// The worker's handlers run concurrently.
			slices.Sort(expected)
			slices.Sort(printed)
		}
		f.equal(strings.Join(printed, "")+string(must(io.ReadAll(output))), strings.Join(expected, ""))
		f.ok(command.Wait())
	}
}
