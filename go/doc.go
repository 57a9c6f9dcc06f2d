// Package rsc publishes messages to Redis Streams, and consumes them in the order of each key.
//
// [Consume] calls a handler for each message. Different keys run concurrently. If the handler
// returns an error, its message is retried, and only that key waits. A [Producer] publishes, and a
// [Group] shows why a key is stuck and acts on it.
//
// # The child process
//
// The clients of a process share one child process, which talks to Redis and the coordinator. It is
// the rsc program, which must be on the PATH and have this package's [Version]. Clients read the
// addresses and passwords from the RSC_* variables, unless an [Option] names them.
//
// # Payloads
//
// A payload is stored in the field "data", as JSON that [encoding/json/v2] writes and reads. Names
// match regardless of case, so "cents" fills the field Cents, but "owed_cents" needs a tag. A repeated
// name has its last value. Two names that differ in case and match one field are an error, unless its
// tag has case:strict. Invalid Unicode is read as U+FFFD, and a [time.Duration] is a number of
// nanoseconds.
//
// A payload of the type []byte is stored as it is, and nil then stands for a message without that
// field.
package rsc

import "rsc.invalid/rsc/internal/child"

// Version is the version of this package, and of the rsc program that it needs.
const Version = child.Version
