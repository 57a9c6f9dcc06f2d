package rsc

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"

	"rsc.invalid/rsc/internal/child"
)

const defaultMaxMessages = 100

// Credentials identify a client to the coordinator. The zero value stands for those in the
// environment.
type Credentials struct {
	encoded any
}

// Login returns credentials that log in for a token, and renew it as needed.
func Login(username, password string) Credentials {
	return userCredentials("login", username, password)
}

// Basic returns credentials that send the user and the password with every request.
func Basic(username, password string) Credentials {
	return userCredentials("basic", username, password)
}

// Token returns credentials with a fixed token. The client fails once that expires.
func Token(token string) Credentials { return Credentials{child.Object{"token": token}} }

// TokenFile returns credentials that read a token from a file, and read it again as needed.
func TokenFile(path string) Credentials { return Credentials{child.Object{"tokenFile": path}} }

func userCredentials(kind, username, password string) Credentials {
	return Credentials{child.Object{kind: child.Object{"username": username, "password": password}}}
}

// String leaves out the secret.
func (Credentials) String() string { return "rsc.Credentials" }

// RedisSettings describe how to reach Redis. A field with its zero value has its default.
type RedisSettings struct {
	// URLs name one server, some nodes of a cluster, or all sentinels. Use rediss:// for TLS.
	URLs []string `json:"urls"`
	// Mode is "standalone", which is the default, "cluster" or "sentinel".
	Mode string `json:"mode,omitzero"`
	// SentinelMaster is the name of the master that the sentinels monitor.
	SentinelMaster string `json:"sentinelMaster,omitzero"`
	// Username is the ACL user. Default: the URL's.
	Username string `json:"username,omitzero"`
	// Password is that user's password. Default: the URL's.
	Password string `json:"password,omitzero"`
	// PasswordFile has the password, and is read again for every new connection.
	PasswordFile string `json:"passwordFile,omitzero"`
	// Database is the number of the database. Default: the URL's.
	Database *int `json:"database,omitzero"`
	// CAFile is a PEM file of the trusted CAs. Default: the system's.
	CAFile string `json:"caFile,omitzero"`
	// CertificateFile is a PEM file for mutual TLS, which is read again for every new connection.
	CertificateFile string `json:"certificateFile,omitzero"`
	// KeyFile is a PEM file with that certificate's private key.
	KeyFile string `json:"keyFile,omitzero"`
	// ServerName is the name to verify in certificates. Default: each server's host.
	ServerName string `json:"serverName,omitzero"`
	// TLSInsecure accepts any certificate, which lets an attacker pose as the server.
	TLSInsecure bool `json:"tlsInsecure,omitzero"`
	// NodeMappings map each host:port that a cluster or sentinel announces to a reachable one.
	NodeMappings map[string]string `json:"nodeMappings,omitzero"`
	// ConnectTimeout limits each step of connecting. Default: 1 s.
	ConnectTimeout time.Duration `json:"connectTimeout,omitzero"`
}

// settings are all that an application has configured for one client.
type settings struct {
	stream      string
	options     child.Object // those that the child process applies
	environment []string
	program     string
	logger      *slog.Logger
	tracer      Tracer
	batches     batches
}

type batches struct {
	MaxMessages int  `json:"maxMessages"`
	PerKey      bool `json:"perKey"`
}

func newSettings[O any](stream string, options []O, configure func(O, *settings)) *settings {
	s := &settings{
		stream:      stream,
		options:     child.Object{},
		environment: os.Environ(),
		program:     child.DefaultProgram,
		batches:     batches{MaxMessages: defaultMaxMessages},
	}
	for _, option := range options {
		configure(option, s)
	}
	return s
}

// MarshalJSONTo writes the settings as the child process expects them.
func (s *settings) MarshalJSONTo(encoder *jsontext.Encoder) error {
	variables := map[string]string{}
	for _, variable := range s.environment {
		if name, value, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "RSC_") {
			variables[name] = value
		}
	}
	withUnit := json.MarshalFunc(func(duration time.Duration) ([]byte, error) {
		return fmt.Appendf(nil, `"%dms"`, duration.Milliseconds()), nil
	})
	encoded := child.Object{"stream": s.stream, "options": s.options, "variables": variables}
	return json.MarshalEncode(encoder, encoded, json.WithMarshalers(withUnit))
}
