package main

import (
	"os"
	"strings"

	"github.com/redis/go-redis/v9"
)

func connect() *redis.Client {
	user, password := os.Getenv("REDIS_USER"), os.Getenv("REDIS_PASSWORD")
	return redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName: "mymaster", SentinelAddrs: strings.Split(os.Getenv("REDIS_NODES"), ","), DB: 10,
		Username: user, Password: password, SentinelUsername: user, SentinelPassword: password,
	})
}
