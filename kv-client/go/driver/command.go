// Decodes the driver's JSON commands into client arguments.

package main

import (
	"encoding/json"
	"fmt"
	"time"

	"example.com/kv"
)

type object = map[string]any

// text has one character for each byte.
type text string

func (t *text) UnmarshalText(told []byte) error {
	var bytes []byte
	for _, character := range string(told) {
		if character > 0xff {
			return fmt.Errorf("%q is no byte", character)
		}
		bytes = append(bytes, byte(character))
	}
	*t = text(bytes)
	return nil
}

func (t text) MarshalText() ([]byte, error) {
	return []byte(t.String()), nil
}

func (t text) String() string {
	characters := make([]rune, len(t))
	for i := range len(t) {
		characters[i] = rune(t[i])
	}
	return string(characters)
}

type millis int64

func (m millis) duration() time.Duration {
	return time.Duration(m) * time.Millisecond
}

type command struct {
	ID                                     json.Number
	Op                                     string
	Client, Txn, Watch, Lease, Lock, Guard string
	Keyspace                               string
	Timeout                                *millis `json:"timeout_ms"`

	Endpoints      []string
	ConnectTimeout *millis `json:"connect_timeout_ms"`
	AttemptTimeout *millis `json:"attempt_timeout_ms"`
	ClusterID      string  `json:"cluster_id"`
	Compression    bool
	CA, Bearer     *string
	TokenFile      *string `json:"token_file"`
	Certificate    *string
	PrivateKey     string `json:"private_key"`
	User           *string
	Password       string

	Key, Value, Prefix *text
	Start, End         text
	Pattern            text
	Keys               []text
	Read               *read
	Limit              *kv.Limit
	PageSize           *kv.PageSize `json:"page_size"`
	KeysOnly           bool         `json:"keys_only"`
	TTL                *millis      `json:"ttl_ms"`
	UserKeysOnly       bool         `json:"user_keys_only"`
	Cursor             string
	KeepTTL            bool   `json:"keep_ttl"`
	Keep               millis `json:"keep_ms"`
	Condition          condition
	Conditions         []condition
	Operations         []command
	Fail, Previous     bool
	After              *string
	Name, Mode         string
	Owner              *kv.Owner
	Reverse, All       bool
	DryRun             bool        `json:"dry_run"`
	Delta, Min, Max    *int64      `json:",string"`
	AfterVersion       *kv.Version `json:"after_version,string"`
	Consumer           string
	Partitions         *int
	Wait               *millis `json:"wait_ms"`

	Kind             kv.KeyspaceKind
	Shards, Replicas int
	SplitKeys        []text `json:"split_keys"`
	Retention        millis `json:"retention_ms"`
	NoFastFailover   bool   `json:"without_fast_failover"`
	IfNotExists      bool   `json:"if_not_exists"`
}

type read struct {
	Mode string
	Max  millis     `json:"max_ms"`
	At   kv.Version `json:",string"`
}

type condition struct {
	Key     text
	Value   *text
	Version *kv.Version `json:",string"`
	Exists  *bool
}

func (c *command) key() string {
	if c.Key == nil {
		return ""
	}
	return string(*c.Key)
}

func (c *command) value() []byte {
	if c.Value == nil {
		return nil
	}
	return []byte(*c.Value)
}

func (c *command) keys() (kv.Keys, error) {
	switch {
	case c.Prefix != nil && c.Start+c.End != "":
		return kv.All(), unsayable("prefix: cannot be combined with start or end")
	case c.Key != nil:
		return kv.Key(c.key()), nil
	case c.Prefix != nil:
		return kv.Prefix(string(*c.Prefix)), nil
	case c.Start+c.End != "":
		return kv.Range(string(c.Start), string(c.End)), nil
	default:
		return kv.All(), nil
	}
}

func (r *read) mode() kv.ReadMode {
	switch {
	case r == nil || r.Mode == "linearizable":
		return kv.Linearizable()
	case r.Mode == "lease":
		return kv.LeaderLease()
	case r.Mode == "stale":
		return kv.Stale(r.Max.duration())
	default:
		return kv.At(r.At)
	}
}

func (c condition) made() kv.Condition {
	switch key := string(c.Key); {
	case c.Value != nil:
		return kv.IfValue(key, []byte(*c.Value))
	case c.Version != nil:
		return kv.IfVersion(key, *c.Version)
	case c.Exists == nil:
		return kv.Condition{}
	case *c.Exists:
		return kv.IfExists(key)
	default:
		return kv.IfAbsent(key)
	}
}

func (c *command) options() []kv.Option {
	options := []kv.Option{kv.WithClusterID(c.ClusterID)}
	if c.Timeout != nil {
		options = append(options, kv.WithTimeout(c.Timeout.duration()))
	}
	if c.ConnectTimeout != nil {
		options = append(options, kv.WithConnectTimeout(c.ConnectTimeout.duration()))
	}
	if c.AttemptTimeout != nil {
		options = append(options, kv.WithAttemptTimeout(c.AttemptTimeout.duration()))
	}
	if c.Compression {
		options = append(options, kv.WithCompression())
	}
	if c.CA != nil {
		options = append(options, kv.WithCA([]byte(*c.CA)))
	}
	if c.Certificate != nil {
		options = append(options, kv.WithClientCertificate([]byte(*c.Certificate), []byte(c.PrivateKey)))
	}
	if c.Bearer != nil {
		options = append(options, kv.WithBearer(*c.Bearer))
	}
	if c.TokenFile != nil {
		options = append(options, kv.WithTokenFile(*c.TokenFile))
	}
	if c.User != nil {
		options = append(options, kv.WithPassword(*c.User, c.Password))
	}
	return options
}

func decimal(version kv.Version) string {
	return fmt.Sprint(version)
}

func shown(entry *kv.Entry) object {
	if entry == nil {
		return nil
	}
	return object{"key": text(entry.Key), "value": text(entry.Value), "version": decimal(entry.Version)}
}

func shownEntries(entries []kv.Entry) []object {
	all := []object{}
	for _, entry := range entries {
		all = append(all, shown(&entry))
	}
	return all
}

func shownEvents(events []kv.Event) (all []object) {
	for _, event := range events {
		one := shown(&event.Entry)
		if one["previous"] = shown(event.Previous); event.Deleted {
			one["value"] = nil
		}
		all = append(all, one)
	}
	return all
}

func shownResult(result kv.Result) object {
	if result.Applied {
		return object{"applied": true, "version": decimal(result.Version)}
	}
	return object{"applied": false, "current": shown(result.Current)}
}
