# How src/generated is made: encoders and decoders of the messages that the client sends and reads, and nothing else.
version: v2
plugins:
    - local: protoc-gen-ts_proto
      out: .
      strategy: all
      opt:
          - annotateFilesWithVersion=false
          - comments=false
          - env=node
          - forceLong=bigint
          - importSuffix=.js
          - oneof=unions-value
          - outputJsonMethods=false
          - outputPartialMethods=false
          - outputServices=none
          - exportCommonSymbols=false
          - enumsAsLiterals=true
          - unrecognizedEnum=false
      types:
          - google.rpc.BadRequest
          - google.rpc.ErrorInfo
          - google.rpc.RetryInfo
          - kv.access.v1.LoginRequest
          - kv.access.v1.LoginResponse
          - kv.admin.v1.CreateKeyspaceRequest
          - kv.admin.v1.CreateKeyspaceResponse
          - kv.admin.v1.DeleteKeyspaceRequest
          - kv.admin.v1.DeleteKeyspaceResponse
          - kv.admin.v1.ListKeyspacesRequest
          - kv.admin.v1.ListKeyspacesResponse
          - kv.v1.ListRoutesRequest
          - kv.v1.ListRoutesResponse
          - kv.v1.PipelineRequest
          - kv.v1.PipelineResponse
          - kv.v1.RouteHint
          - kv.v1.WatchRequest
          - kv.v1.WatchResponse
      exclude_types:
          - kv.v1.LeaseCaller
          - kv.v1.OversizedResponse
          - kv.v1.ParticipateRequest
          - kv.v1.ParticipateResponse
          - kv.v1.TransactRequest
          - kv.v1.TransactResponse
          - kv.v1.WatchBlocked
          - kv.v1.WatchCredit
