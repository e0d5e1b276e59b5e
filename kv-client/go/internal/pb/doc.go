// Package pb holds the messages of kv.proto, of Login and of keyspace management, as `scripts/clients/go generate`
// writes them.
package pb

// The methods that the client calls.
const (
	MethodPipeline   = "/kv.v1.KvService/Pipeline"
	MethodListRoutes = "/kv.v1.KvService/ListRoutes"
	MethodWatch      = "/kv.v1.KvService/Watch"
	MethodLogin      = "/kv.access.v1.AccessService/Login"

	MethodCreateKeyspace = "/kv.admin.v1.AdminService/CreateKeyspace"
	MethodListKeyspaces  = "/kv.admin.v1.AdminService/ListKeyspaces"
	MethodDeleteKeyspace = "/kv.admin.v1.AdminService/DeleteKeyspace"
)
