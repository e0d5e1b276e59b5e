// Ordered keys: readable keys made of strings, integers and times, in the format that the clients of all languages
// share.

package kv

import (
	"errors"
	"fmt"
	"net/url"
	"reflect"
	"strings"
	"time"
	"unicode/utf8"
)

const (
	keySeparator = "/"
	// keyTimeLayout truncates to microseconds.
	keyTimeLayout = "20060102T150405.000000Z"
)

// JoinKey builds a key from strings, integers and [time.Time] values, separated by slashes:
//
//	JoinKey("by-user", "ann", placedAt, 42) // by-user/ann/20300104T173805.000000Z/00000000000000000042
//
// Integers and times sort by value. A time is in UTC, truncated to microseconds, and its year must be from 1 to 9999.
// A string must be valid UTF-8, and has %, /, {, } and bytes below 0x20 escaped as %XX. Strings sort by their escaped
// bytes and the following slash, so "Ann Lee/" precedes "Ann/". Other parts fail with [ErrInvalidRequest].
func JoinKey(parts ...any) (string, error) {
	if len(parts) == 0 {
		return "", invalid("parts", "a key needs at least one part")
	}
	texts := make([]string, len(parts))
	for i, part := range parts {
		var err error
		if texts[i], err = formatPart(part); err != nil {
			return "", invalid("parts", "number %d %v", i, err)
		}
	}
	return strings.Join(texts, keySeparator), nil
}

// KeyPrefix returns the prefix of all keys from [JoinKey] that begin with these parts and have further ones.
func KeyPrefix(parts ...any) (string, error) {
	key, err := JoinKey(parts...)
	if err != nil {
		return "", err
	}
	return key + keySeparator, nil
}

// SplitKey returns the parts of a key from [JoinKey] as unescaped strings.
func SplitKey(key string) ([]string, error) {
	parts := strings.Split(key, keySeparator)
	for i, escaped := range parts {
		var err error
		if parts[i], err = url.PathUnescape(escaped); err != nil || !utf8.ValidString(parts[i]) {
			return nil, invalid("key", "part %d is not UTF-8 with %%XX escapes: %q", i, escaped)
		}
	}
	return parts, nil
}

// formatPart uses reflection to accept named types, such as [Version].
func formatPart(part any) (string, error) {
	if at, ok := part.(time.Time); ok {
		return formatTime(at.UTC())
	}
	switch value := reflect.ValueOf(part); {
	case value.Kind() == reflect.String:
		return escapePart(value.String())
	case value.CanInt() && value.Int() < 0:
		// 10^20 + n exceeds 64 bits. It equals 9 * 10^19 + (10^19 + n), whose second term has 19 digits at most.
		return fmt.Sprintf("-9%019d", 1e19+uint64(value.Int())), nil
	case value.CanInt():
		return fmt.Sprintf("%020d", value.Int()), nil
	case value.CanUint():
		return fmt.Sprintf("%020d", value.Uint()), nil
	default:
		return "", fmt.Errorf("must be a string, an integer or a time.Time, is %T", part)
	}
}

func formatTime(at time.Time) (string, error) {
	if year := at.Year(); year < 1 || year > 9999 {
		return "", fmt.Errorf("must be in a year from 1 to 9999, is in %d", year)
	}
	return at.Format(keyTimeLayout), nil
}

func escapePart(part string) (string, error) {
	if !utf8.ValidString(part) {
		return "", errors.New("is not valid UTF-8")
	}
	escaped := make([]byte, 0, len(part))
	for _, b := range []byte(part) {
		if b < 0x20 || strings.IndexByte("%/{}", b) >= 0 {
			escaped = fmt.Appendf(escaped, "%%%02X", b)
		} else {
			escaped = append(escaped, b)
		}
	}
	return string(escaped), nil
}
