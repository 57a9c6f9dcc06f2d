package rsc_test

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"rsc.invalid/rsc"
)

func TestSecretsAreNotPrinted(t *testing.T) {
	redis := rsc.RedisSettings{
		URLs: []string{
			"rediss://app:hunter2@cache:6379/1", "redis://:a/b@hunter2@cache", "app:hunter2@cache",
			"redis://cache?password=hunter2", "redis://cache?password=a@hunter2", "redis://:hunter2?@cache",
		},
		Password: new("hunter2"),
		KeyFile:  "-----BEGIN PRIVATE KEY-----\nhunter2",
		CAFile:   "ca.pem",
	}
	login := rsc.Login("app", "hunter2")
	options := rsc.JoinOptions(
		rsc.WithRedisSettings(redis),
		rsc.WithCredentials(login),
		rsc.WithEnvironment([]string{"RSC_PASSWORD=hunter2"}),
	)
	type hiddenLogin struct{ credentials rsc.Credentials }
	type config struct{ Redis rsc.RedisSettings }
	type hiddenConfig struct{ redis rsc.RedisSettings }
	withoutURLs := rsc.RedisSettings{Password: redis.Password}

	for _, value := range []any{
		redis, &redis, config{redis}, hiddenConfig{withoutURLs},
		login, rsc.Token("hunter2"), hiddenLogin{login},
		options, rsc.NewConsumer("orders", "g", options), rsc.NewProducer[int]("orders", options),
	} {
		var output strings.Builder
		fmt.Fprintf(&output, "%v %+[1]v %#[1]v %[1]s\n", value)
		slog.New(slog.NewTextHandler(&output, nil)).Info("started", "value", value)
		slog.New(slog.NewJSONHandler(&output, nil)).Info("started", "value", value)
		if strings.Contains(output.String(), "hunter2") {
			t.Errorf("%T shows its secret:\n%s", value, &output)
		}
	}

	wantTexts(t, fmt.Sprint(redis), "@cache:6379/1", "ca.pem")
	wantTexts(t, redis.URLs[0], "hunter2")
	wantTexts(t, *redis.Password, "hunter2")
}
