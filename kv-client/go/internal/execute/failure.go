// Builds the final error of a request that failed, timed out or was cancelled.

package execute

import (
	"context"
	"errors"
	"fmt"
	"time"

	"example.com/kv/internal/fault"
)

// Failure is why a request failed for good.
type Failure struct {
	Reason, Message string
	// MayBeApplied is the outcome UNKNOWN, over all attempts.
	MayBeApplied bool
	Attempts     int
	Fields       []string
}

// course is what a request has been through.
type course struct {
	began, deadline time.Time
	attempts        int
	mayBeApplied    bool
	troubles        troubles
}

func (c *Core) newCourse(ctx context.Context) course {
	return course{began: time.Now(), deadline: c.Deadline(ctx)}
}

// failed tells a fault that another attempt would not mend.
func (c *course) failed(f *fault.Fault) *Failure {
	failure := &Failure{f.Reason, f.Message, c.mayBeApplied, c.attempts, f.Fields}
	if f.Silence == fault.Closed {
		failure.Reason = fault.ClientClosed
	} else if f.Silence != fault.Answered {
		failure.Reason = fault.NoNode
	}
	return failure
}

// late tells that the time is up, or too short for another attempt.
func (c *course) late() *Failure {
	message := "the deadline had passed before anything was sent"
	if len(c.troubles) > 0 {
		limit := c.deadline.Sub(c.began).Round(time.Millisecond)
		message = fmt.Sprintf("timed out after %v, in %d attempts: %v", limit, c.attempts, c.troubles.tell())
	}
	return c.failed(&fault.Fault{Reason: fault.DeadlineExceeded, Message: message})
}

// over tells why the request may not go on, if that is so. A zero deadline is none.
func (c *course) over(ctx context.Context, core *Core) *Failure {
	switch err := ctx.Err(); {
	case core.Pool.Context().Err() != nil:
		return c.failed(fault.ErrClosed)
	case errors.Is(err, context.Canceled):
		return c.failed(&fault.Fault{Reason: fault.Cancelled, Message: "the request was cancelled"})
	case err != nil, !c.deadline.IsZero() && time.Until(c.deadline) <= 0:
		return c.late()
	default:
		return nil
	}
}

// Over tells why nothing more is to be asked under this context, if that is so.
func (c *Core) Over(ctx context.Context) *Failure {
	failure := new(course).over(ctx, c)
	if failure != nil && failure.Reason == fault.DeadlineExceeded {
		failure.Message = "the deadline has passed"
	}
	return failure
}
