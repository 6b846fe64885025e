// The scenario of passwords. The library retries after a refused token, so the suite counts those at the members.

package main

import (
	"errors"
	"strconv"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func (a app) login(password string) (app, error) {
	client, err := attempt(func() (*clientv3.Client, error) { return connect(a.Endpoints(), "app", password) })
	return app{client, a.prefix}, err
}

func passwords(anonymous app) {
	_, err := anonymous.login("wrong")
	check(errors.Is(err, rpctypes.ErrAuthFailed), "a wrong password returned %v", err)

	// Each round has two calls, so a proxy sends the logins to all three members.
	var record []write
	for n := range 12 {
		user := must(anonymous.login("app-password"))
		record = append(record, user.create(user.prefix+strconv.Itoa(n), randomValue(100)))
		user.Close()
	}

	user := must(anonymous.login("app-password"))
	_, err = attempt(func() (*clientv3.GetResponse, error) { return user.Get(ctx, "/forbidden") })
	check(errors.Is(err, rpctypes.ErrPermissionDenied), "a forbidden key returned %v", err)
	expectWrites(user.Watch(ctx, user.prefix, clientv3.WithPrefix(), clientv3.WithRev(record[0].revision)), record)
	midpoint()

	for _, write := range record {
		check(user.contents(user.prefix)[write.key] == write.value, "%s differs from the written value", write.key)
	}
}
