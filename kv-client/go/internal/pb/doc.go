// Package pb holds the messages of kv.proto and of Login, as `scripts/clients/go generate` writes them.
package pb

// The methods that the client calls.
const (
	MethodPipeline   = "/kv.v1.KvService/Pipeline"
	MethodListRoutes = "/kv.v1.KvService/ListRoutes"
	MethodWatch      = "/kv.v1.KvService/Watch"
	MethodLogin      = "/kv.access.v1.AccessService/Login"
)
