// Client options: timeouts, TLS and authentication.

package kv

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"strings"
	"time"
	"unicode/utf8"

	"example.com/kv/internal/connection"
	"example.com/kv/internal/execute"
)

// Option configures [Connect] and [New].
type Option func(*settings) error

type settings struct {
	execute.Options
	// These go into the configuration of TLS at the end, so that the order of options does not matter.
	authorities  *x509.CertPool
	certificates []tls.Certificate
}

func configure(endpoints []string, options []Option) (*settings, error) {
	s := new(settings)
	s.Logger = slog.New(slog.DiscardHandler)
	s.Timeout, s.AttemptTimeout, s.ConnectTimeout = 5*time.Second, 2*time.Second, time.Second
	s.PingAfter, s.PingTimeout = 500*time.Millisecond, time.Second
	for _, option := range options {
		if err := option(s); err != nil {
			return nil, err
		}
	}
	if s.TLS == nil && (s.authorities != nil || s.certificates != nil) {
		s.TLS = new(tls.Config)
	}
	if s.authorities != nil {
		s.TLS.RootCAs = s.authorities
	}
	if s.certificates != nil {
		s.TLS.Certificates = s.certificates
	}
	checked, f := connection.Endpoints(endpoints)
	if f != nil {
		return nil, refused(f)
	}
	s.Endpoints = checked
	for _, address := range checked {
		if s.Exposes(address) {
			return nil, invalid("credentials", "cannot be sent in plaintext to %s: add WithCA or WithTLS", address)
		}
	}
	return s, nil
}

func positive(field string, duration time.Duration) error {
	if duration <= 0 {
		return invalid(field, "must be positive, is %v", duration)
	}
	return withUnit(field, duration)
}

// withUnit refuses what is most likely a bare number, which Go takes for nanoseconds.
func withUnit(field string, duration time.Duration) error {
	if duration > 0 && duration < time.Millisecond {
		return invalid(field, "is %v, less than a millisecond: multiply by a unit, as in %d*time.Second", duration, int64(duration))
	}
	return nil
}

// WithTimeout sets the timeout, including retries, of requests whose context has no deadline. The default is 5 s, and
// values are capped at one minute.
func WithTimeout(timeout time.Duration) Option {
	return func(s *settings) error {
		s.Timeout = timeout
		return positive("timeout", timeout)
	}
}

// WithAttemptTimeout sets the timeout of one attempt, after which another node is tried. The default is 2 s. It
// grows for slow or large requests.
func WithAttemptTimeout(timeout time.Duration) Option {
	return func(s *settings) error {
		s.AttemptTimeout = timeout
		return positive("attempt timeout", timeout)
	}
}

// WithCompression asks nodes to compress large responses with gzip. This trades CPU time for bandwidth.
func WithCompression() Option {
	return func(s *settings) error {
		s.Compression = true
		return nil
	}
}

// WithConnectTimeout sets the timeout for connecting to a node. The default is 1 s. It doubles after each timeout, up
// to 8 s.
func WithConnectTimeout(timeout time.Duration) Option {
	return func(s *settings) error {
		s.ConnectTimeout = timeout
		return positive("connect timeout", timeout)
	}
}

// WithKeepalive sets how long a node with pending calls may be silent before it is pinged, and the timeout of that
// ping. The defaults are 500 ms and 1 s.
func WithKeepalive(silence, timeout time.Duration) Option {
	return func(s *settings) error {
		s.PingAfter, s.PingTimeout = silence, timeout
		return positive("keepalive", min(silence, timeout))
	}
}

// WithClusterID rejects nodes of any other cluster. By default, the client adopts the cluster id of the first response.
func WithClusterID(id string) Option {
	return func(s *settings) error {
		s.Cluster = id
		if !utf8.ValidString(id) {
			return invalid("cluster id", "is not valid UTF-8")
		}
		return nil
	}
}

// WithTLS enables TLS. A nil config trusts the system's CAs.
func WithTLS(config *tls.Config) Option {
	return func(s *settings) error {
		if s.TLS = config.Clone(); s.TLS == nil {
			s.TLS = new(tls.Config)
		}
		return nil
	}
}

// WithCA enables TLS and trusts only the given CA certificates.
func WithCA(pem []byte) Option {
	return func(s *settings) error {
		s.authorities = x509.NewCertPool()
		if !s.authorities.AppendCertsFromPEM(pem) {
			return invalid("ca", "holds no certificate as PEM: pass the file's content, not its name")
		}
		return nil
	}
}

// WithClientCertificate enables mutual TLS with the given certificate. Its key must not be encrypted.
func WithClientCertificate(certificatePEM, keyPEM []byte) Option {
	return func(s *settings) error {
		if bytes.Contains(keyPEM, []byte("BEGIN ENCRYPTED PRIVATE KEY")) || bytes.Contains(keyPEM, []byte("4,ENCRYPTED")) {
			return invalid("client certificate", "the private key is encrypted: decrypt it with `openssl pkey -in KEY -out NEW_KEY`")
		}
		certificate, err := tls.X509KeyPair(certificatePEM, keyPEM)
		if err != nil {
			return invalid("client certificate", "%v", err)
		}
		s.certificates = []tls.Certificate{certificate}
		return nil
	}
}

// WithBearer is an alias of [WithToken].
func WithBearer(keyOrToken string) Option {
	return WithToken(keyOrToken)
}

// WithToken authenticates with an API key from `kvctl api-key create`, or with a login token.
func WithToken(keyOrToken string) Option {
	return func(s *settings) error {
		text := strings.TrimSpace(keyOrToken)
		if text == "" || strings.ContainsFunc(text, func(r rune) bool { return r <= ' ' || r > '~' }) {
			return invalid("bearer", "an API key or token must be one word of printable ASCII")
		}
		s.Credentials = connection.Bearer(text)
		return nil
	}
}

// WithTokenFile authenticates with the token or API key in a file, which may be replaced while the client runs. The file
// is read again when the token is older than 10 s, and when a node refuses it. If that fails, the previous token stays in
// use.
func WithTokenFile(path string) Option {
	return func(s *settings) error {
		if path == "" {
			return invalid("token file", "the path is empty")
		}
		s.Credentials = connection.TokenFile(path)
		return nil
	}
}

// WithTokenProvider authenticates with the token that a function returns. It is called when [WithTokenFile] would read
// its file, on a goroutine of its own. Its context ends after 10 s, or when the client is closed.
func WithTokenProvider(provider func(context.Context) (string, error)) Option {
	return func(s *settings) error {
		if provider == nil {
			return invalid("token provider", "is nil")
		}
		s.Credentials = connection.TokenProvider(provider)
		return nil
	}
}

// WithPassword logs in when the client first connects, and again when its token expires.
func WithPassword(user, password string) Option {
	return func(s *settings) error {
		if user == "" || !utf8.ValidString(user) || !utf8.ValidString(password) {
			return invalid("user", "is empty, or the name or password is not valid UTF-8")
		}
		s.Credentials = connection.Password(user, password)
		return nil
	}
}
