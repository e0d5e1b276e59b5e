// The lifecycle of one gRPC connection to a node, and its non-pipelined calls.
//
// gRPC's automatic reconnection is disabled: the circuit breaker decides when to reconnect, and a connection whose
// cluster id was verified must not silently switch to another cluster.

package connection

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"example.com/kv/internal/fault"
	"example.com/kv/internal/pb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

const (
	// messageBytesMax is the largest message that nodes take or send.
	messageBytesMax = 8 << 20
	// windowBytes is how much a node may send ahead on a stream.
	windowBytes = 4 << 20
	// Who was not let in tries again after deniedFor.
	deniedFor = time.Second
)

var bothWays = &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}

// Link is an open connection with its pipeline.
type Link struct {
	address string
	options *Options
	socket  *socket
	conn    *grpc.ClientConn
	// ctx ends with the link.
	ctx    context.Context
	cancel context.CancelFunc
	ended  atomic.Pointer[ending]
	// opened is when the client said who it is, and denied why it was not let in.
	opened time.Time
	denied *fault.Fault
	// token is that of a token file or provider, for all calls on this link. Once there is a newer one, the link is
	// retired: it gets no new calls, and ends when its calls and watches have.
	token   string
	retired atomic.Bool
	// userID identifies the token's user; empty if the node did not report it.
	userID string
	// others counts the calls and watch streams beside the pipeline.
	others  atomic.Int64
	watches watchStreams
	tasks   sync.WaitGroup

	pipeline
}

type ending struct {
	// failed tells whether the node is to blame.
	failed bool
	why    string
	at     time.Time
}

// open connects; the node has answered once it returns.
func open(ctx context.Context, address string, options *Options, watchBytes *atomic.Int64, timeout time.Duration) (*Link, error) {
	if options.Exposes(address) {
		return nil, errors.New("credentials cannot be sent in plaintext: connect over TLS")
	}
	l := &Link{address: address, options: options, watches: watchStreams{clientBytes: watchBytes}}
	if source := l.tokenSource(); source != nil {
		l.token = source.current()
	}
	l.waiting, l.wake = map[uint64]*call{}, make(chan struct{}, 1)
	l.ctx, l.cancel = context.WithCancel(ctx)
	late := time.AfterFunc(timeout, l.cancel)
	err := l.dial()
	if err == nil {
		err = l.begin()
	}
	if !late.Stop() {
		err = fmt.Errorf("no response within %v", timeout)
	}
	if err != nil {
		l.release()
		return nil, l.explain(err)
	}
	return l, nil
}

func (l *Link) dial() error {
	plain, err := new(net.Dialer).DialContext(l.ctx, "tcp", l.address)
	if failed, ok := errors.AsType[*net.OpError](err); ok {
		return failed.Err
	} else if err != nil {
		return err
	}
	l.socket = &socket{Conn: plain, progress: &l.progress}
	var taken atomic.Bool
	once := func(context.Context, string) (net.Conn, error) {
		if taken.Swap(true) {
			return nil, errors.New("the node has closed the connection")
		}
		return l.socket, nil
	}
	security := insecure.NewCredentials()
	if l.options.TLS != nil {
		security = credentials.NewTLS(l.options.TLS)
	}
	l.conn, err = grpc.NewClient("passthrough:///"+l.address,
		grpc.WithContextDialer(once),
		grpc.WithTransportCredentials(security),
		grpc.WithUserAgent("kv-client-go"),
		grpc.WithDisableRetry(),
		grpc.WithStaticStreamWindowSize(windowBytes),
		grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(messageBytesMax), grpc.MaxCallSendMsgSize(messageBytesMax)),
	)
	return err
}

// newStream opens a stream, and asks for compressed responses if the options say so.
func (l *Link) newStream(ctx context.Context, method string) (grpc.ClientStream, error) {
	if l.options.Compression {
		ctx = metadata.AppendToOutgoingContext(ctx, "kv-response-encoding", gzip.Name)
	}
	return l.conn.NewStream(ctx, bothWays, method)
}

// begin opens the pipeline, and waits for the node's half of it.
func (l *Link) begin() error {
	token, f := l.options.Credentials.authorize(l.ctx, l)
	l.opened = time.Now()
	if f != nil {
		return l.deny(f)
	}
	// Receipts are empty responses, which the node sends while a large request arrives.
	ctx := metadata.AppendToOutgoingContext(withToken(l.ctx, token), "kv-receipts", "1")
	stream, err := l.newStream(ctx, pb.MethodPipeline)
	if err != nil {
		return err
	}
	header, _ := stream.Header()
	if header == nil {
		return l.deny(fault.FromStatus(l.address, stream.RecvMsg(new(pb.PipelineResponse))))
	}
	l.stream, l.userID = stream, strings.Join(header.Get("kv-user-id"), ",")
	return nil
}

// deny keeps a refusal that is no fault of the node, for each call to say it. Others it gives back.
func (l *Link) deny(f *fault.Fault) error {
	if f.Reason == "" || f.Retry != fault.Never {
		return f
	}
	l.denied = f
	return nil
}

// explain adds the likely mistake to what the transport says.
func (l *Link) explain(err error) error {
	why := status.Convert(err).Message()
	switch {
	case strings.Contains(why, "HTTP/1.1"), strings.Contains(why, "HTTP status code"):
		why += " (use the node's gRPC port, not its HTTP port)"
	case strings.Contains(why, "server preface") && l.options.TLS == nil:
		why += " (is this the node's gRPC port, and does it require TLS?)"
	}
	return errors.New(why)
}

// serve returns once the link has ended and nothing of it is left.
func (l *Link) serve() {
	if l.denied == nil {
		l.spawn(l.send)
		l.spawn(l.receive)
		l.spawn(l.monitorSilence)
		l.keepAlive()
	} else {
		select {
		case <-time.After(deniedFor):
		case <-l.ctx.Done():
		}
	}
	l.end(false, "the connection was closed")
	l.release()
	l.tasks.Wait()
}

// spawn runs a task that must end with the link. It returns false if the link has ended.
func (l *Link) spawn(task func()) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ended.Load() != nil {
		return false
	}
	l.tasks.Go(task)
	return true
}

func (l *Link) release() {
	l.cancel()
	// The socket first: gRPC would wait for seconds to say goodbye to a node that takes nothing. There is nobody to
	// tell that closing failed.
	if l.socket != nil {
		_ = l.socket.Close()
	}
	if l.conn != nil {
		_ = l.conn.Close()
	}
}

func (l *Link) tokenSource() *tokenSource {
	return l.options.Credentials.tokenSource()
}

// isOutdated returns whether the token file or provider has a newer token than this link.
func (l *Link) isOutdated() bool {
	source := l.tokenSource()
	return source != nil && source.current() != l.token
}

// HasSameUser returns whether a write that may have been applied over this link can be repeated over next. Nodes keep
// sessions per user, so they would apply the write again for another user.
func (l *Link) HasSameUser(next *Link) bool {
	return l.token == next.token || l.userID != "" && l.userID == next.userID
}

// refusal handles a node's error. If a new token or another login may help, the request is to be sent again over a new
// link. A zero deadline is none.
func (l *Link) refusal(ctx context.Context, deadline time.Time, f *fault.Fault) *fault.Fault {
	if f.Reason != fault.Unauthenticated {
		return f
	}
	if source := l.tokenSource(); source != nil {
		return source.refused(ctx, deadline, l.token, f)
	}
	if !l.options.Credentials.renew(l.opened) {
		return f
	}
	const why = "the client is logging in again"
	l.end(false, why)
	return fault.Broken(l.address, why, false)
}

func (l *Link) authorize(ctx context.Context) (context.Context, *fault.Fault) {
	if l.denied != nil {
		return nil, l.denied
	}
	token, f := l.options.Credentials.authorize(ctx, l)
	return withToken(ctx, token), f
}

// Invoke makes a unary call.
func (l *Link) Invoke(ctx context.Context, method string, request, response proto.Message) *fault.Fault {
	l.others.Add(1)
	defer l.others.Add(-1)
	ctx, f := l.authorize(ctx)
	if f != nil {
		return f
	}
	if err := l.conn.Invoke(ctx, method, request, response); err != nil {
		return l.refusal(ctx, time.Time{}, fault.FromStatus(l.address, err))
	}
	return nil
}
