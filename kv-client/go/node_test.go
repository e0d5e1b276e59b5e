// A node in the test's own process, for what the fake cluster does not serve: watches, logins, TLS, and falling silent.

package kv_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"example.com/kv/internal/pb"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/anypb"
)

// node leads one shard, in which no key exists.
type node struct {
	net.Listener
	cluster string
	// watches gets each one that is started.
	watches chan *watch
	// watchStreams counts the streams that were opened for watches.
	watchStreams atomic.Int64
	// silent swallows all that it would say.
	silent atomic.Bool
	// logins numbers the tokens. Those up to revoked are refused.
	logins, revoked atomic.Int64
	// seen is the seen_timestamp of the last put.
	seen atomic.Uint64
	// scripted holds the replies to the next calls.
	scripted chan *pb.PipelineReply
	lastCall atomic.Pointer[pb.PipelineCall]
	// ignoresAfterTimestamp imitates an older node.
	ignoresAfterTimestamp atomic.Bool
}

type watch struct {
	*pb.StartWatch
	// Closing tell breaks the stream.
	tell chan *pb.WatchResponse
	// stopped is closed when the client stops the watch or its stream ends.
	stopped <-chan struct{}
}

func startNode(t *testing.T, cluster string, options ...grpc.ServerOption) *node {
	n := &node{Listener: must(net.Listen("tcp", "127.0.0.1:0")), cluster: cluster, watches: make(chan *watch, 16)}
	n.scripted = make(chan *pb.PipelineReply, 16)
	server := grpc.NewServer(append(options, grpc.UnknownServiceHandler(n.serve))...)
	served := begin(func() error { return server.Serve(n) })
	t.Cleanup(func() {
		server.Stop()
		<-served
	})
	return n
}

func endpoints(nodes ...*node) (all []string) {
	for _, n := range nodes {
		all = append(all, n.Addr().String())
	}
	return all
}

func (n *node) Accept() (net.Conn, error) {
	conn, err := n.Listener.Accept()
	return muffled{conn, &n.silent}, err
}

type muffled struct {
	net.Conn
	silent *atomic.Bool
}

func (m muffled) Write(said []byte) (int, error) {
	if m.silent.Load() {
		return len(said), nil
	}
	return m.Conn.Write(said)
}

func failure(code codes.Code, reason string) *pb.Failure {
	info := &errdetails.ErrorInfo{Reason: reason, Domain: "kv.v1", Metadata: map[string]string{"outcome": "NOT_APPLIED"}}
	return &pb.Failure{Code: int32(code), Message: reason, Details: []*anypb.Any{must(anypb.New(info))}}
}

func (n *node) serve(_ any, stream grpc.ServerStream) error {
	switch method, _ := grpc.MethodFromServerStream(stream); method {
	case pb.MethodListRoutes:
		replicas := []*pb.RouteReplica{{NodeId: 1, Address: n.Addr().String(), Voter: true}}
		shards := []*pb.ShardRoute{{ShardId: 1, Epoch: 1, LeaderNodeId: 1, Replicas: replicas}}
		return stream.SendMsg(&pb.ListRoutesResponse{ClusterId: n.cluster, Shards: shards})
	case pb.MethodLogin:
		expires := uint64(time.Now().Add(time.Hour).UnixMilli())
		return stream.SendMsg(&pb.LoginResponse{Token: fmt.Sprint(n.logins.Add(1)), ExpiresMs: expires})
	case pb.MethodPipeline:
		return n.pipeline(stream)
	case pb.MethodWatch:
		return n.watchStream(stream)
	default:
		return errors.New("no such method")
	}
}

func (n *node) isRevoked(stream grpc.ServerStream) bool {
	var token int64
	for _, said := range metadata.ValueFromIncomingContext(stream.Context(), "authorization") {
		must(fmt.Sscanf(said, "Bearer %d", &token))
	}
	return token != 0 && token <= n.revoked.Load()
}

func (n *node) pipeline(stream grpc.ServerStream) error {
	err := stream.SendHeader(metadata.MD{})
	for err == nil {
		var request pb.PipelineRequest
		if err := stream.RecvMsg(&request); err != nil {
			return err
		}
		var response pb.PipelineResponse
		for _, call := range request.GetCalls() {
			reply := &pb.PipelineReply{Id: call.GetId(), Response: &pb.PipelineReply_Get{Get: new(pb.GetResponse)}}
			n.lastCall.Store(call)
			if len(n.scripted) > 0 {
				reply.Response = (<-n.scripted).Response
			} else if n.isRevoked(stream) {
				reply.Response = &pb.PipelineReply_Failure{Failure: failure(codes.Unauthenticated, "UNAUTHENTICATED")}
			} else if call.GetPut() != nil {
				n.seen.Store(call.GetPut().GetHeader().GetSeenTimestamp())
				reply.Response = &pb.PipelineReply_Put{Put: new(pb.PutResponse)}
			}
			response.Replies = append(response.Replies, reply)
		}
		err = stream.SendMsg(&response)
	}
	return err
}

func (n *node) watchStream(stream grpc.ServerStream) error {
	n.watchStreams.Add(1)
	ctx, end := context.WithCancel(stream.Context())
	defer end()
	var sending sync.Mutex
	send := func(id uint64, response *pb.WatchResponse) {
		sending.Lock()
		defer sending.Unlock()
		if response.WatchId = id; ctx.Err() != nil || stream.SendMsg(response) != nil {
			end()
		}
	}
	go func() {
		defer end()
		stops := map[uint64]context.CancelFunc{}
		for request := new(pb.WatchRequest); stream.RecvMsg(request) == nil; request = new(pb.WatchRequest) {
			switch id := request.GetWatchId(); {
			case request.GetStop() != nil && stops[id] != nil:
				stops[id]()
			case n.isRevoked(stream):
				send(id, ended(codes.Unauthenticated, "UNAUTHENTICATED"))
			case request.GetStart() != nil:
				running, stop := context.WithCancel(ctx)
				stops[id] = stop
				w := n.startWatch(request.GetStart(), running.Done())
				go w.forward(func(response *pb.WatchResponse) { send(id, response) }, end)
			}
		}
	}()
	<-ctx.Done()
	sending.Lock()
	defer sending.Unlock()
	return errors.New("the stream broke")
}

// startWatch starts at the requested position, or else at place 1.
func (n *node) startWatch(start *pb.StartWatch, stopped <-chan struct{}) *watch {
	w := &watch{start, make(chan *pb.WatchResponse, 16), stopped}
	started := &pb.WatchStarted{Positions: w.GetAfter()}
	if !n.ignoresAfterTimestamp.Load() {
		started.AfterTimestamp = w.GetAfterTimestamp()
	}
	if len(started.Positions) == 0 {
		started.Positions = []*pb.WatchPosition{{Place: 1}}
	}
	w.tell <- &pb.WatchResponse{Response: &pb.WatchResponse_Started{Started: started}}
	n.watches <- w
	return w
}

func (w *watch) forward(send func(*pb.WatchResponse), breakStream func()) {
	for {
		select {
		case response, open := <-w.tell:
			if !open {
				breakStream()
				return
			}
			send(response)
		case <-w.stopped:
			return
		}
	}
}

func ended(code codes.Code, reason string) *pb.WatchResponse {
	return &pb.WatchResponse{Response: &pb.WatchResponse_Ended{Ended: failure(code, reason)}}
}

// changes tells that a key was written at each of these places.
func (w *watch) changes(goesOn bool, places ...uint64) {
	last := places[len(places)-1]
	told := &pb.WatchChanges{GoesOn: goesOn, Timestamp: last}
	for _, place := range places {
		told.Changes = append(told.Changes, &pb.KeyChange{Entry: &pb.KeyValue{Key: []byte("k"), CommitTimestamp: place}, Place: place})
	}
	if !goesOn {
		told.Position = &pb.WatchPosition{Place: last}
	}
	w.tell <- &pb.WatchResponse{Response: &pb.WatchResponse_Changes{Changes: told}}
}
