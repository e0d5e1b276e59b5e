// A shop in a range keyspace: JSON values, a unique index, a paged index by time, a stock that is never oversold, and a
// worker that writes one receipt for each order.

package main

import (
	"context"
	"encoding/json/v2"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"example.com/kv"
)

type user struct {
	Email string `json:"email"`
}

type order struct {
	ID    int    `json:"id"`
	User  string `json:"user"`
	Email string `json:"email"`
	Item  string `json:"item"`
}

type receipt struct {
	Order int    `json:"order"`
	To    string `json:"to"`
}

var (
	stockKey    = must(kv.JoinKey("stock", "lamp"))
	receiptsKey = must(kv.JoinKey("count", "receipts"))
	errTaken    = errors.New("the email address is taken")
)

// must is for keys and JSON that this program builds from valid parts. A key from a request needs its error handled.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func orders(ctx context.Context, client *kv.Client) error {
	const name = "cookbook-orders"
	shop, err := client.CreateKeyspace(ctx, name, kv.KeyspaceOptions{Kind: kv.RangeKeyspace, IfNotExists: true})
	if err != nil {
		return err
	}
	err = runShop(ctx, shop, 6)
	_, notDeleted := client.DeleteKeyspace(ctx, name)
	return errors.Join(err, notDeleted)
}

// runShop attempts count orders, of which the last finds the stock empty.
func runShop(ctx context.Context, shop *kv.Client, count int) error {
	if _, err := shop.Put(ctx, stockKey, fmt.Append(nil, count-1)); err != nil {
		return err
	}
	worker, err := shop.Consumer(ctx, "receipts", kv.ConsumerConfig{Prefix: must(kv.KeyPrefix("order"))})
	if err != nil {
		return err
	}
	placed, err := sell(ctx, shop, count)
	if err == nil {
		err = writeReceipts(ctx, shop, worker, placed)
	}
	if err := errors.Join(err, worker.Leave(ctx)); err != nil {
		return err
	}
	receipts, err := number(shop.Get(ctx, receiptsKey))
	if err != nil {
		return err
	}
	stock, err := number(shop.Get(ctx, stockKey))
	if err != nil {
		return err
	}
	fmt.Printf("%d receipts, %d lamps left\n", receipts, stock)
	return listOrders(ctx, shop, "ann")
}

func sell(ctx context.Context, shop *kv.Client, count int) (placed int, err error) {
	customers := []struct{ name, email string }{{"ann", "ann@example.com"}, {"bob", "bob@example.com"}, {"eve", "ann@example.com"}}
	for _, customer := range customers {
		if err := register(ctx, shop, customer.name, customer.email); errors.Is(err, errTaken) {
			fmt.Println(customer.email, "is taken")
		} else if err != nil {
			return 0, err
		}
	}
	opening := time.Date(2030, time.January, 4, 17, 38, 0, 0, time.UTC)
	for id := 1; id <= count; id++ {
		switch err := place(ctx, shop, id, customers[(id-1)%2].name, opening.Add(time.Duration(id)*time.Second)); {
		case errors.Is(err, kv.ErrOutOfBounds):
			fmt.Printf("order %d: sold out\n", id)
		case err != nil:
			return 0, err
		default:
			placed++
		}
	}
	return placed, nil
}

// register keeps email addresses unique with an index from the address to its user.
func register(ctx context.Context, shop *kv.Client, name, email string) error {
	byEmail := must(kv.JoinKey("by-email", email))
	_, err := shop.Transact(ctx, func(ctx context.Context, tx *kv.Tx) error {
		if owner, err := tx.Get(ctx, byEmail); err != nil {
			return err
		} else if owner != nil {
			return errTaken
		}
		tx.Put(byEmail, []byte(name))
		tx.Put(must(kv.JoinKey("user", name)), must(json.Marshal(user{email})))
		return nil
	})
	return err
}

// place writes an order with its index entry. Orders do not conflict on the stock, because an add reads nothing.
func place(ctx context.Context, shop *kv.Client, id int, name string, at time.Time) error {
	_, err := shop.Transact(ctx, func(ctx context.Context, tx *kv.Tx) error {
		entry, err := tx.Get(ctx, must(kv.JoinKey("user", name)))
		if err != nil {
			return err
		} else if entry == nil {
			return fmt.Errorf("there is no user %q", name)
		}
		var buyer user
		if err := json.Unmarshal(entry.Value, &buyer); err != nil {
			return err
		}
		tx.Put(must(kv.JoinKey("order", id)), must(json.Marshal(order{id, name, buyer.Email, "lamp"})))
		tx.Put(must(kv.JoinKey("by-user", name, at, id)), nil)
		tx.Add(stockKey, -1, kv.AtLeast(0))
		return nil
	})
	return err
}

func writeReceipts(ctx context.Context, shop *kv.Client, worker *kv.Consumer, placed int) error {
	for {
		if written, err := number(shop.Get(ctx, receiptsKey)); err != nil || written >= placed {
			return err
		}
		delivery, err := worker.Next(ctx)
		if err != nil {
			return err
		}
		// A refused delivery goes to the partition's next reader.
		if err := acknowledgeWithReceipts(ctx, delivery); err != nil && !errors.Is(err, kv.ErrRefused) {
			return err
		}
	}
}

func acknowledgeWithReceipts(ctx context.Context, delivery *kv.Delivery) error {
	defer delivery.Release()
	// One add for all events, because a batch may have only 64.
	batch := []kv.Step{kv.Add(receiptsKey, int64(len(delivery.Events)))}
	for _, event := range delivery.Events {
		var placed order
		if err := json.Unmarshal(event.Value, &placed); err != nil {
			return err
		}
		batch = append(batch, kv.Put(must(kv.JoinKey("receipt", placed.ID)), must(json.Marshal(receipt{placed.ID, placed.Email}))))
	}
	_, err := delivery.AcknowledgeWith(ctx, batch...)
	return err
}

// listOrders prints a user's orders, newest first. A web service would send the cursor to its client with each page.
func listOrders(ctx context.Context, shop *kv.Client, name string) error {
	index := kv.Prefix(must(kv.KeyPrefix("by-user", name)))
	for cursor := ""; ; {
		page, err := shop.ScanPage(ctx, index, cursor, kv.Limit(2), kv.Reverse())
		if err != nil {
			return err
		}
		var ids []string
		for _, entry := range page.Entries {
			parts, err := kv.SplitKey(entry.Key)
			if err != nil {
				return err
			}
			id, err := strconv.Atoi(parts[len(parts)-1])
			if err != nil {
				return err
			}
			ids = append(ids, strconv.Itoa(id))
		}
		if len(ids) > 0 {
			fmt.Printf("%s's orders: %s\n", name, strings.Join(ids, ", "))
		}
		if cursor = page.Cursor; cursor == "" {
			return nil
		}
	}
}
