package child

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"
)

const (
	// Version is that of the library. The child refuses any but its own.
	Version = "0.12.0"
	// DefaultProgram is looked up on the PATH.
	DefaultProgram = "rsc"
)

// descriptors are this process's ends of the child's descriptors. Other children do not inherit them.
type descriptors struct {
	frames *os.File
	log    *os.File
	// wills keeps the consumers' wills open (ADR 0022). Reading or closing it would execute them.
	wills *os.File
}

// Command returns a command without the RSC_* variables, which may name a real deployment, and
// without those for the application's own socket activation.
func Command(ctx context.Context, program string, arguments ...string) *exec.Cmd {
	command := exec.CommandContext(ctx, program, arguments...)
	command.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool {
		return strings.HasPrefix(variable, "RSC_") || strings.HasPrefix(variable, "LISTEN_")
	})
	return command
}

// start starts the child. The end of its input tells it of this process's end. A signal for the
// parent's death would also follow the end of the thread that has started it.
func start(program string) (_ *exec.Cmd, ours descriptors, err error) {
	var theirs descriptors
	defer func() {
		theirs.close()
		if err != nil {
			ours.close()
		}
	}()
	if ours.frames, theirs.frames, err = socketPair(); err != nil {
		return nil, ours, err
	}
	if ours.wills, theirs.wills, err = socketPair(); err != nil {
		return nil, ours, err
	}
	if ours.log, theirs.log, err = os.Pipe(); err != nil {
		return nil, ours, err
	}
	command := Command(context.Background(), program, "sidecar", "--child")
	command.Env = append(command.Env, "LISTEN_FDS=1")
	command.ExtraFiles = []*os.File{theirs.frames}
	// The child logs to its standard output once this process has ended.
	command.Stdin, command.Stdout, command.Stderr = theirs.wills, os.Stderr, theirs.log
	return command, ours, command.Start()
}

func (d descriptors) close() {
	d.frames.Close()
	d.log.Close()
	d.wills.Close()
}

func socketPair() (ours, theirs *os.File, err error) {
	// macOS has no SOCK_CLOEXEC, so the lock keeps other goroutines from starting a process meanwhile.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	pair, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM, 0)
	if err != nil {
		return nil, nil, os.NewSyscallError("socketpair", err)
	}
	syscall.CloseOnExec(pair[0])
	syscall.CloseOnExec(pair[1])
	// The runtime polls a descriptor only if it does not block.
	err = syscall.SetNonblock(pair[0], true)
	return os.NewFile(uintptr(pair[0]), "rsc"), os.NewFile(uintptr(pair[1]), "rsc"), err
}

// UnusableProgram returns the error for a program that is missing, or does not speak the protocol.
func UnusableProgram(cause error) error {
	return fmt.Errorf("%w: %w; the Go library has version %[3]s, so put rsc %[3]s on the PATH, "+
		"or name it with WithProgram", ErrChildProcess, cause, Version)
}

// versionOf returns what a program says of its version.
func versionOf(program string) string {
	ctx, cancel := context.WithTimeout(context.Background(), exitTimeout)
	defer cancel()
	command := Command(ctx, program, "--version")
	command.WaitDelay = time.Second
	output, err := command.Output()
	if err != nil {
		return "unknown"
	}
	return fmt.Sprintf("%.60q", strings.TrimSpace(string(output)))
}
