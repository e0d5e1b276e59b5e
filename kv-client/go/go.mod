module example.com/kv

go 1.27.0

require (
	golang.org/x/sync v0.25.0 // errgroup: reads of many shards at once, with a bound
	google.golang.org/genproto/googleapis/rpc v0.0.0-20261221170044-6871568f69e5 // the details of errors
	google.golang.org/grpc v1.86.0 // the transport
	google.golang.org/protobuf v1.36.12 // the messages
)

require (
	golang.org/x/net v0.65.0 // indirect
	golang.org/x/sys v0.51.0 // indirect
	golang.org/x/text v0.45.0 // indirect
)
