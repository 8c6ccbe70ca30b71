// Package walrustest runs Walrus as a Kafka broker for a test. Copy it into your module.
package walrustest

import (
	"cmp"
	"encoding/json"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"
)

const startTimeout = 30 * time.Second

// Start starts an empty broker and returns its address. The broker stops when the test ends.
func Start(t testing.TB, flags ...string) string {
	t.Helper()
	binary := cmp.Or(os.Getenv("WALRUS_BIN"), "walrus")
	broker := exec.Command(binary, append([]string{"--dev", "--client-port", "0"}, flags...)...)
	broker.Stderr = t.Output()
	stdout, err := broker.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := broker.Start(); err != nil {
		t.Fatalf("failed to run walrus: %v; put it on the PATH or set WALRUS_BIN", err)
	}
	t.Cleanup(func() {
		_ = broker.Process.Signal(syscall.SIGTERM)
		_ = broker.Wait()
	})

	timeout := time.AfterFunc(startTimeout, func() { _ = broker.Process.Kill() })
	defer timeout.Stop()
	var ready struct{ Bootstrap string }
	if err := json.NewDecoder(stdout).Decode(&ready); err != nil {
		t.Fatalf("walrus did not start: %v", err)
	}
	return ready.Bootstrap
}
