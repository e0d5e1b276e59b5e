// Detects unresponsive nodes. grpc-go pings at most every ten seconds, which exceeds a request's timeout, so the
// connection sends health checks instead. Any received byte, even of an error, shows that the node is alive.

package connection

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	methodHealth = "/grpc.health.v1.Health/Check"
	// Progress is counted once for this many received bytes.
	progressBytes = 16 << 10
)

// socket counts how often something came.
type socket struct {
	net.Conn
	reads atomic.Uint64
	// progress belongs to the link, and uncounted to the one goroutine that reads.
	progress  *atomic.Uint64
	uncounted int
}

func (s *socket) Read(into []byte) (int, error) {
	n, err := s.Conn.Read(into)
	if n > 0 {
		s.reads.Add(1)
	}
	if s.uncounted += n; s.uncounted >= progressBytes {
		s.uncounted = 0
		s.progress.Add(1)
	}
	return n, err
}

// keepAlive ends the link if its node stays silent while a caller waits, or if the link is retired and idle. It returns
// when the link has ended.
func (l *Link) keepAlive() {
	ticks := time.NewTicker(l.options.PingAfter)
	defer ticks.Stop()
	for {
		reads := l.socket.reads.Load()
		select {
		case <-ticks.C:
		case <-l.ctx.Done():
			return
		}
		if l.retired.Load() && l.pending() == 0 && l.others.Load() == 0 {
			return
		}
		if l.socket.reads.Load() != reads || !l.suspect.Swap(false) && l.pending() == 0 && l.others.Load() == 0 {
			continue
		}
		ctx, cancel := context.WithTimeout(l.ctx, l.options.PingTimeout)
		_ = l.conn.Invoke(ctx, methodHealth, new(emptypb.Empty), new(emptypb.Empty))
		late := ctx.Err() != nil
		cancel()
		if late && l.socket.reads.Load() == reads {
			l.end(true, fmt.Sprintf("no response to a keepalive ping within %v", l.options.PingTimeout))
		}
	}
}
