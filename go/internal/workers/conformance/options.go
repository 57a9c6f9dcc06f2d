package main

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"log"
	"strconv"
	"time"

	"rsc.invalid/rsc"
)

// options have Node's names, and their durations are in milliseconds.
type options map[string]jsontext.Value

func decode[T any](encoded jsontext.Value) (value T) {
	durations := json.UnmarshalFunc(func(text []byte, duration *time.Duration) error {
		milliseconds, err := strconv.Atoi(string(text))
		*duration = time.Duration(milliseconds) * time.Millisecond
		return err
	})
	oneURL := json.UnmarshalFunc(func(text []byte, urls *[]string) error {
		*urls = []string{decode[string](text)}
		return nil
	})
	conversions := json.WithUnmarshalers(json.JoinUnmarshalers(durations, oneURL))
	if err := json.Unmarshal(encoded, &value, conversions); err != nil {
		log.Fatal(err)
	}
	return value
}

// as returns the options of one kind of client.
func (o options) as[O any]() (converted []O) {
	for name, value := range o {
		converted = append(converted, toOption(name, value).(O))
	}
	return converted
}

func toOption(name string, value jsontext.Value) any {
	switch name {
	case "coordinator":
		return rsc.WithCoordinator(decode[string](value))
	case "coordinatorCaFile":
		return rsc.WithCoordinatorCAFile(decode[string](value))
	case "redis":
		if value.Kind() == '"' {
			return rsc.WithRedis(decode[string](value))
		}
		redis := decode[rsc.RedisSettings](value)
		if string(decode[options](value)["connectTimeout"]) == "0" {
			// Go cannot pass 0, which stands for the default. This is the nearest invalid value.
			redis.ConnectTimeout = time.Nanosecond
		}
		return rsc.WithRedisSettings(redis)
	case "concurrency":
		return rsc.WithConcurrency(decode[int](value))
	case "maxDeliveries":
		return rsc.WithMaxDeliveries(decode[int](value))
	case "maxMessageSize":
		return rsc.WithMaxMessageSize(decode[int](value))
	case "order":
		return rsc.WithOrder(decode[rsc.Ordering](value))
	case "keyField":
		return rsc.WithKeyField(decode[string](value))
	case "tenantSeparator":
		return rsc.WithTenantSeparator(decode[string](value))
	case "memberId":
		return rsc.WithMemberID(decode[string](value))
	case "will":
		if decode[bool](value) {
			return rsc.JoinOptions()
		}
		return rsc.WithoutWill()
	case "retryDelay":
		return rsc.WithRetryDelay(decode[time.Duration](value))
	case "maxRetryDelay":
		return rsc.WithMaxRetryDelay(decode[time.Duration](value))
	case "handlerTimeout":
		return rsc.WithHandlerTimeout(decode[time.Duration](value))
	case "drainTimeout":
		return rsc.WithDrainTimeout(decode[time.Duration](value))
	case "handoffWait":
		return rsc.WithHandoffWait(decode[time.Duration](value))
	case "publishTimeout":
		return rsc.WithPublishTimeout(decode[time.Duration](value))
	case "commandTimeout":
		return rsc.WithCommandTimeout(decode[time.Duration](value))
	case "timeout":
		return rsc.WithTimeout(decode[time.Duration](value))
	default:
		panic("unknown option " + name)
	}
}
