// The resume position of a watch: one timestamp for each part of its key range.

package keys

import (
	"slices"
	"strings"

	"example.com/kv/internal/pb"
	"google.golang.org/protobuf/proto"
)

// Positions are parts that do not overlap, in the order of their keys. The zero value has none.
type Positions struct {
	parts []part
}

type part struct {
	Range
	place uint64
}

// RangeOf gives the keys that a position is of.
func RangeOf(position *pb.WatchPosition) Range {
	return Range{string(position.GetStart()), string(position.GetEnd())}
}

// PositionsOf reads what a node told; false if that is nothing, or one of them is no range.
func PositionsOf(told []*pb.WatchPosition) (Positions, bool) {
	var positions Positions
	for _, position := range told {
		if RangeOf(position).IsEmpty() {
			return Positions{}, false
		}
		positions.Reach(RangeOf(position), position.GetPlace())
	}
	return positions, len(told) > 0
}

// ParsePositions is the inverse of [Positions.Bytes].
func ParsePositions(stored []byte) (Positions, bool) {
	var started pb.WatchStarted
	if proto.Unmarshal(stored, &started) != nil {
		return Positions{}, false
	}
	return PositionsOf(started.GetPositions())
}

// Reach notes that these keys were followed up to this place, whatever was known of them.
func (p *Positions) Reach(reached Range, place uint64) {
	if i := slices.IndexFunc(p.parts, func(own part) bool { return own.Range == reached }); i >= 0 {
		p.parts[i].place = place
		return
	}
	parts := []part{{reached, place}}
	for _, own := range p.parts {
		if !own.Overlaps(reached) {
			parts = append(parts, own)
			continue
		}
		if own.Start < reached.Start {
			parts = append(parts, part{Range{own.Start, reached.Start}, own.place})
		}
		if reached.End != "" && own.Contains(reached.End) {
			parts = append(parts, part{Range{reached.End, own.End}, own.place})
		}
	}
	slices.SortFunc(parts, func(a, b part) int { return strings.Compare(a.Start, b.Start) })
	p.parts = parts
}

// Messages gives them as nodes take them.
func (p *Positions) Messages() []*pb.WatchPosition {
	told := make([]*pb.WatchPosition, len(p.parts))
	for i, own := range p.parts {
		told[i] = &pb.WatchPosition{Start: []byte(own.Start), End: []byte(own.End), Place: own.place}
	}
	return told
}

// Bytes gives them as the clients of all languages store them.
func (p *Positions) Bytes() []byte {
	// Only text that is no UTF-8 fails to be encoded, and there is no text.
	stored, _ := proto.Marshal(&pb.WatchStarted{Positions: p.Messages()})
	return stored
}
