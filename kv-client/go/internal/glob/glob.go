// Package glob matches keys against a scan's pattern, as nodes do (kv-proto/src/glob.rs).
//
// Invariants: every byte string is a valid pattern; matching takes O(key length × pattern length) steps.
package glob

import "slices"

// Glob is a compiled pattern.
type Glob []part

// part is a * or the bytes that one position accepts.
type part struct {
	isStar, isNegated bool
	ranges            []byteRange
}

// byteRange includes both ends.
type byteRange struct{ low, high byte }

func (p part) accepts(b byte) bool {
	return slices.ContainsFunc(p.ranges, func(r byteRange) bool { return r.low <= b && b <= r.high }) != p.isNegated
}

// New compiles a pattern.
func New(pattern string) Glob {
	var parts Glob
	for pattern != "" {
		var next part
		first := pattern[0]
		switch pattern = pattern[1:]; first {
		case '*':
			next.isStar = true
		case '?':
			next.isNegated = true
		case '[':
			next, pattern = parseClass(pattern)
		default:
			if first == '\\' && pattern != "" {
				first, pattern = pattern[0], pattern[1:]
			}
			next.ranges = []byteRange{{first, first}}
		}
		parts = append(parts, next)
	}
	return parts
}

// parseClass parses a class after its opening bracket, and returns the rest of the pattern. An unclosed class extends to
// the end of the pattern.
func parseClass(pattern string) (class part, rest string) {
	type member struct {
		value     byte
		isEscaped bool
	}
	var listed []member
	i := 0
	for ; i < len(pattern) && pattern[i] != ']'; i++ {
		if pattern[i] != '\\' {
			listed = append(listed, member{pattern[i], false})
		} else if i++; i < len(pattern) {
			listed = append(listed, member{pattern[i], true})
		}
	}
	if len(listed) > 0 && listed[0] == (member{'^', false}) {
		class.isNegated, listed = true, listed[1:]
	}
	for len(listed) > 0 {
		last := 0
		if len(listed) > 2 && listed[1] == (member{'-', false}) {
			last = 2
		}
		a, b := listed[0].value, listed[last].value
		class.ranges, listed = append(class.ranges, byteRange{min(a, b), max(a, b)}), listed[last+1:]
	}
	return class, pattern[min(i+1, len(pattern)):]
}

// Matches reports whether the whole key matches.
func (g Glob) Matches(key []byte) bool {
	// afterStar is the part after the last *, and starEnd is where the * ends in the key. On a mismatch, the * takes one
	// more byte.
	var index, offset, afterStar, starEnd int
	for offset < len(key) {
		switch {
		case index < len(g) && g[index].isStar:
			index++
			afterStar, starEnd = index, offset
		case index < len(g) && g[index].accepts(key[offset]):
			index, offset = index+1, offset+1
		case afterStar > 0:
			starEnd++
			index, offset = afterStar, starEnd
		default:
			return false
		}
	}
	return !slices.ContainsFunc(g[index:], func(p part) bool { return !p.isStar })
}
