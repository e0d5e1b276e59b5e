// Generate prints the Go code for the client's protobuf messages: generate PROTO-DIRECTORY PROTOC-GEN-GO.
//
// Go registers all messages of a program globally and panics on duplicate names. The messages are therefore moved to a
// private file and package, so that a program can also link its own stubs of kv.proto. The wire format is unaffected.
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strings"

	"github.com/bufbuild/protocompile"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/pluginpb"
)

const (
	goPackage    = "example.com/kv/internal/pb"
	protoPackage = "example.kv.internal"
)

// wanted are generated, with all that they refer to.
var wanted = []string{
	".kv.v1.PipelineRequest", ".kv.v1.PipelineResponse", ".kv.v1.ListRoutesRequest", ".kv.v1.ListRoutesResponse",
	".kv.v1.WatchRequest", ".kv.v1.WatchResponse", ".kv.v1.RouteHint",
	".kv.access.v1.LoginRequest", ".kv.access.v1.LoginResponse",
	".kv.admin.v1.CreateKeyspaceRequest", ".kv.admin.v1.CreateKeyspaceResponse",
	".kv.admin.v1.ListKeyspacesRequest", ".kv.admin.v1.ListKeyspacesResponse",
	".kv.admin.v1.DeleteKeyspaceRequest", ".kv.admin.v1.DeleteKeyspaceResponse",
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 3 {
		log.Fatal("usage: generate FOLDER-OF-PROTO-FILES PROTOC-GEN-GO")
	}
	file, err := collect(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	code, err := generate(os.Args[2], file)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Print(code)
}

// collect makes one file of what is wanted.
func collect(folder string) (*descriptorpb.FileDescriptorProto, error) {
	resolver := protocompile.WithStandardImports(&protocompile.SourceResolver{ImportPaths: []string{folder}})
	compiler := protocompile.Compiler{Resolver: resolver}
	sources, err := compiler.Compile(context.Background(), "kv/v1/kv.proto", "kv/access/v1/access.proto", "kv/admin/v1/admin.proto")
	if err != nil {
		return nil, err
	}
	messages := map[string]*descriptorpb.DescriptorProto{}
	enums := map[string]*descriptorpb.EnumDescriptorProto{}
	for _, source := range sources {
		file := protodesc.ToFileDescriptorProto(source)
		for _, message := range file.GetMessageType() {
			messages["."+file.GetPackage()+"."+message.GetName()] = message
		}
		for _, enum := range file.GetEnumType() {
			enums["."+file.GetPackage()+"."+enum.GetName()] = enum
		}
	}
	file := &descriptorpb.FileDescriptorProto{
		Name:       new(goPackage + "/messages.proto"),
		Package:    new(protoPackage),
		Syntax:     new("proto3"),
		Dependency: []string{"google/protobuf/any.proto"},
		Options:    &descriptorpb.FileOptions{GoPackage: new(goPackage)},
	}
	for names := wanted; len(names) > 0; names = names[1:] {
		if enum := enums[names[0]]; enum != nil {
			delete(enums, names[0])
			file.EnumType = append(file.EnumType, enum)
		}
		message := messages[names[0]]
		if message == nil {
			continue
		}
		delete(messages, names[0])
		file.MessageType = append(file.MessageType, message)
		for _, field := range message.GetField() {
			if name := field.GetTypeName(); strings.HasPrefix(name, ".kv.") {
				names = append(names, name)
				field.TypeName = new("." + protoPackage + name[strings.LastIndex(name, "."):])
			}
		}
	}
	return file, nil
}

// generate asks the plugin as protoc would.
func generate(plugin string, file *descriptorpb.FileDescriptorProto) (string, error) {
	request, err := proto.Marshal(&pluginpb.CodeGeneratorRequest{
		FileToGenerate: []string{file.GetName()},
		ProtoFile:      []*descriptorpb.FileDescriptorProto{protodesc.ToFileDescriptorProto(anypb.File_google_protobuf_any_proto), file},
	})
	if err != nil {
		return "", err
	}
	command := exec.Command(plugin)
	command.Stdin, command.Stderr = bytes.NewReader(request), os.Stderr
	output, err := command.Output()
	if err != nil {
		return "", err
	}
	var response pluginpb.CodeGeneratorResponse
	if err := proto.Unmarshal(output, &response); err != nil {
		return "", err
	}
	if len(response.GetFile()) != 1 {
		return "", errors.New("protoc-gen-go: " + response.GetError())
	}
	return response.GetFile()[0].GetContent(), nil
}
