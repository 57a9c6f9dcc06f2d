package rsc

import (
	jsonv1 "encoding/json"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"rsc.invalid/rsc/internal/child"
)

const defaultMaxMessages = 100

// Credentials identify a client to the coordinator. The zero value stands for those in the
// environment.
type Credentials struct {
	// fmt prints the content of an unexported field without calling its methods. It can also follow a
	// pointer to a map, but never one to an interface.
	encoded *any
}

func newCredentials(kind string, secret any) Credentials {
	return Credentials{new(any(child.Object{kind: secret}))}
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
func Token(token string) Credentials { return newCredentials("token", token) }

// TokenFile returns credentials that read a token from a file, and read it again as needed.
func TokenFile(path string) Credentials { return newCredentials("tokenFile", path) }

func userCredentials(kind, username, password string) Credentials {
	return newCredentials(kind, child.Object{"username": username, "password": password})
}

// String leaves out the secret.
func (Credentials) String() string { return "rsc.Credentials" }

// GoString leaves out the secret.
func (c Credentials) GoString() string { return c.String() }

// LogValue leaves out the secret.
func (c Credentials) LogValue() slog.Value { return slog.StringValue(c.String()) }

// RedisSettings describe how to reach Redis. A field with its zero value has its default.
//
// Printing, logging or marshaling them hides their secrets. If they are in an unexported field of your
// struct, fmt prints URLs as they are, so keep the password in Password or PasswordFile.
type RedisSettings struct {
	// URLs name one server, some nodes of a cluster, or all sentinels. Use rediss:// for TLS.
	URLs []string `json:"urls"`
	// Mode is "standalone", which is the default, "cluster" or "sentinel".
	Mode string `json:"mode,omitzero"`
	// SentinelMaster is the name of the master that the sentinels monitor.
	SentinelMaster string `json:"sentinelMaster,omitzero"`
	// Username is the ACL user. Default: the URL's.
	Username string `json:"username,omitzero"`
	// Password is that user's password, as in new(os.Getenv("REDIS_PASSWORD")). It is a pointer so that
	// fmt never prints it. Default: the URL's.
	Password *string `json:"password,omitzero"`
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

// plainRedisSettings has no methods, so its JSON has the secrets. The child process gets this form.
type plainRedisSettings RedisSettings

// MarshalJSON hides the password, the secrets in URLs, and a key that was given in place of its file.
// The result is for logs, and cannot be read back. Do not embed the type, or it replaces your own JSON.
func (r RedisSettings) MarshalJSON() ([]byte, error) { return jsonv1.Marshal(r.redacted()) }

// String hides the same secrets as [RedisSettings.MarshalJSON].
func (r RedisSettings) String() string {
	// Version 1 of the encoder takes every value that the fields can have.
	text, _ := r.MarshalJSON()
	return string(text)
}

// GoString hides the same secrets as [RedisSettings.MarshalJSON].
func (r RedisSettings) GoString() string { return "rsc.RedisSettings" + r.String() }

// LogValue hides the same secrets as [RedisSettings.MarshalJSON].
func (r RedisSettings) LogValue() slog.Value { return slog.StringValue(r.String()) }

// hidden replaces a secret.
const hidden = "xxxxx"

func (r RedisSettings) redacted() plainRedisSettings {
	if r.Password != nil && *r.Password != "" {
		r.Password = new(hidden)
	}
	r.URLs = slices.Clone(r.URLs)
	for i, url := range r.URLs {
		r.URLs[i] = redactURL(url)
	}
	for _, path := range []*string{&r.KeyFile, &r.CertificateFile, &r.CAFile} {
		if strings.Contains(*path, "-----BEGIN") {
			*path = hidden
		}
	}
	return plainRedisSettings(r)
}

// redactURL hides the user, the password and the query. It does not parse the URL, because a password
// with an unescaped character would be taken for another part.
func redactURL(url string) string {
	address, query, hasQuery := strings.Cut(url, "?")
	if strings.Contains(query, "@") {
		return hidden
	}
	if credentials, host, ok := strings.CutLast(address, "@"); ok {
		address = hidden + "@" + host
		if scheme, _, _ := strings.Cut(credentials, "://"); scheme == "redis" || scheme == "rediss" {
			address = scheme + "://" + address
		}
	}
	if hasQuery {
		return address + "?" + hidden
	}
	return address
}

// settings are all that an application has configured for one client.
type settings struct {
	stream      string
	options     child.Object // those that the child process applies
	environment *[]string    // a pointer, so that printing a client shows no password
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
		environment: new(os.Environ()),
		program:     child.DefaultProgram,
		batches:     batches{MaxMessages: defaultMaxMessages},
	}
	for _, option := range options {
		configure(option, s)
	}
	return s
}

// check refuses the values that cannot be passed to the child process, which checks all others.
func (s *settings) check() error {
	for name, value := range s.options {
		option := "With" + strings.ToUpper(name[:1]) + initialisms.Replace(name[1:])
		if err := checkValue(option, value); err != nil {
			// It has the form of the child process's own errors.
			return &child.Failure{Class: "ConfigError", Message: err.Error()}
		}
	}
	return nil
}

var initialisms = strings.NewReplacer("Id", "ID", "CaFile", "CAFile")

func checkValue(option string, value any) error {
	switch value := value.(type) {
	case time.Duration:
		if value != 0 && value < time.Millisecond {
			return fmt.Errorf("%s: %v is less than 1 ms; give it a unit, as in 30*time.Second", option, value)
		}
	case int:
		if value < 0 {
			return fmt.Errorf("%s: must not be negative", option)
		}
	case *plainRedisSettings:
		if err := checkValue("RedisSettings.ConnectTimeout", value.ConnectTimeout); err != nil {
			return err
		}
	}
	if _, err := json.Marshal(value, withUnits); err != nil {
		return fmt.Errorf("%s: must be valid UTF-8", option)
	}
	return nil
}

var withUnits = json.WithMarshalers(json.MarshalFunc(func(duration time.Duration) ([]byte, error) {
	return fmt.Appendf(nil, `"%dms"`, duration.Milliseconds()), nil
}))

// MarshalJSONTo writes the settings as the child process expects them.
func (s *settings) MarshalJSONTo(encoder *jsontext.Encoder) error {
	variables := map[string]string{}
	for _, variable := range *s.environment {
		if name, value, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "RSC_") {
			variables[name] = value
		}
	}
	encoded := child.Object{"stream": s.stream, "options": s.options, "variables": variables}
	return json.MarshalEncode(encoder, encoded, withUnits)
}
