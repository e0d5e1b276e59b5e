// Executes the driver commands that manage keyspaces.

package main

import (
	"context"

	"example.com/kv"
)

func createKeyspace(ctx context.Context, client *kv.Client, c *command) error {
	options := kv.KeyspaceOptions{Kind: c.Kind, Shards: c.Shards, Replicas: c.Replicas, IfNotExists: c.IfNotExists}
	options.Retention = c.Retention.duration()
	for _, key := range c.SplitKeys {
		options.SplitKeys = append(options.SplitKeys, string(key))
	}
	create := client.CreateKeyspace
	if c.NoFastFailover {
		create = client.CreateKeyspaceWithoutFastFailover
	}
	_, err := create(ctx, c.Name, options)
	return err
}

func keyspaces(ctx context.Context, client *kv.Client) (object, error) {
	listed, err := client.Keyspaces(ctx)
	all := []object{}
	for _, info := range listed {
		retention := info.Retention.Milliseconds()
		all = append(all, object{"name": info.Name, "kind": info.Kind, "shards": info.Shards, "replicas": info.Replicas, "retention_ms": retention})
	}
	return object{"keyspaces": all}, err
}
