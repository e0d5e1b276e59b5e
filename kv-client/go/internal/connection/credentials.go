// Client authentication with an API key, a token, or a password that is exchanged for tokens. Credentials never appear
// in error messages.

package connection

import (
	"context"
	"sync"
	"time"

	"example.com/kv/internal/fault"
	"example.com/kv/internal/pb"
	"google.golang.org/grpc/metadata"
)

const (
	// tokenLeft is what is left of a token when the next one is asked for.
	tokenLeft = 5 * time.Minute
	// What was said within tokenFresh is not made better by another login.
	tokenFresh = time.Second
)

// Credentials are who a client is; nil is nobody.
type Credentials struct {
	// At most one of login and source is set; with neither, the token is fixed.
	login  *pb.LoginRequest
	source *tokenSource

	mu             sync.Mutex
	token          string
	given, expires time.Time
}

// Bearer is a key, or a token that a login gave.
func Bearer(token string) *Credentials {
	return &Credentials{token: token}
}

// Password logs in when it is first needed, and again before the token expires.
func Password(user, password string) *Credentials {
	return &Credentials{login: &pb.LoginRequest{User: user, Password: password}}
}

// tokenSource returns nil unless the tokens come from a file or a provider.
func (c *Credentials) tokenSource() *tokenSource {
	if c == nil {
		return nil
	}
	return c.source
}

// authorize gives the token for a call. To get one it logs in over this link.
func (c *Credentials) authorize(ctx context.Context, link *Link) (string, *fault.Fault) {
	if c == nil {
		return "", nil
	}
	if c.source != nil {
		return link.token, nil
	}
	if token := c.known(); token != "" {
		return token, nil
	}
	// Not under the lock: other nodes may answer sooner than this one.
	var answer pb.LoginResponse
	if err := link.conn.Invoke(ctx, pb.MethodLogin, c.login, &answer); err != nil {
		return "", fault.FromStatus(link.address, err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.token, c.given, c.expires = answer.GetToken(), time.Now(), time.UnixMilli(int64(answer.GetExpiresMs()))
	return c.token, nil
}

// known gives the token if it is of use. This machine's clock may be wrong, so a new one is taken as it is.
func (c *Credentials) known() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.login == nil || time.Since(c.given) < tokenLeft || time.Until(c.expires) > tokenLeft {
		return c.token
	}
	return ""
}

// renew tells whether another login may help now that a node refuses what was said then: tokens also end with the
// cluster's secret.
func (c *Credentials) renew(said time.Time) bool {
	if c == nil || c.login == nil || time.Since(said) < tokenFresh {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.given.After(said) {
		c.token = ""
	}
	return true
}

func withToken(ctx context.Context, token string) context.Context {
	if token == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token)
}
