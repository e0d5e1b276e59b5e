// Readme turns a README's code blocks into a Go project: readme README ENDPOINT DIRECTORY.
//
// Shell blocks become install-1.sh, install-2.sh and so on, and the complete program becomes main.go, and the test
// main_test.go. The other Go blocks become the program in _blocks/, which `go mod tidy` ignores and which runs all
// except those that need TLS.
package main

import (
	"fmt"
	"go/format"
	"log"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

const frame = `package main

import ("context"; "errors"; "fmt"; "log"; "log/slog"; "os"; "time"; "example.com/kv"; "example.com/kv/kvotel"; "go.opentelemetry.io/otel")

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func main() {
	ctx := context.Background()
	client, err := kv.Connect(ctx, []string{"127.0.0.1:7001"})
	check(err)
	defer client.Close()
	%s
}
`

var blocks = regexp.MustCompile("(?ms)^```(\\w+)\n(.*?)^```")

func main() {
	log.SetFlags(0)
	if len(os.Args) != 4 {
		log.Fatal("usage: readme README ENDPOINT FOLDER")
	}
	if err := extract(os.Args[1], os.Args[2], os.Args[3]); err != nil {
		log.Fatal(err)
	}
}

func extract(readme, endpoint, folder string) error {
	text, err := os.ReadFile(readme)
	if err != nil {
		return err
	}
	files, installs := map[string]string{}, 0
	var calls strings.Builder
	for _, block := range blocks.FindAllStringSubmatch(string(text), -1) {
		language, code := block[1], block[2]
		if language == "sh" {
			installs++
			files[fmt.Sprintf("install-%d.sh", installs)] = code
			continue
		}
		if formatted, err := format.Source([]byte(code)); err != nil || string(formatted) != code {
			return fmt.Errorf("this block is not as gofmt has it (%v):\n%s", err, code)
		}
		switch {
		case strings.Contains(code, "*testing.T"):
			files["main_test.go"] = code
		case strings.HasPrefix(code, "package "):
			files["main.go"] = code
		case strings.Contains(code, "kv.WithCA("):
			fmt.Fprintf(&calls, "_ = func() {\n%s}\n", code)
		default:
			fmt.Fprintf(&calls, "func() {\n%s}()\n", code)
		}
	}
	files["_blocks/main.go"] = fmt.Sprintf(frame, calls.String())
	if err := os.MkdirAll(filepath.Join(folder, "_blocks"), 0o755); err != nil {
		return err
	}
	for name, code := range files {
		if err := os.WriteFile(filepath.Join(folder, name), []byte(strings.ReplaceAll(code, "127.0.0.1:7001", endpoint)), 0o644); err != nil {
			return err
		}
	}
	return nil
}
