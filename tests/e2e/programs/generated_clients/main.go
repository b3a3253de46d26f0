// Calls a node through the generated Go client. tests/e2e/test_generated_clients.py describes the commands.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"reflect"

	wheelsched "github.com/GIT_USER_ID/GIT_REPO_ID"
)

var ctx = context.Background()

func check(err error) {
	if failure, ok := err.(*wheelsched.GenericOpenAPIError); ok {
		panic(fmt.Sprintf("%s: %s", failure, failure.Body()))
	} else if err != nil {
		panic(err)
	}
}

func must[T any](value T, _ *http.Response, err error) T {
	check(err)
	return value
}

func set(model any, field, text string) {
	setter := reflect.ValueOf(model).MethodByName("Set" + field)
	value := reflect.New(setter.Type().In(0))
	check(json.Unmarshal([]byte(text), value.Interface()))
	setter.Call([]reflect.Value{value.Elem()})
}

func lifecycle(api *wheelsched.APIClient, queue string) map[string]any {
	create := wheelsched.NewJobCreate(queue)
	create.SetPayload(json.RawMessage(`{"id": 9007199254740993}`))
	create.SetLabels(map[string]string{"task": "send"})
	create.SetDelayS(600)
	id := must(api.JobsAPI.JobsCreate(ctx).JobCreate(*create).Execute()).JobId

	patch := wheelsched.NewJobPatch()
	patch.SetDelayS(31_000_001)
	must(api.JobsAPI.JobsPatch(ctx, id).JobPatch(*patch).Execute())
	postponed := must(api.JobsAPI.JobsGet(ctx, id).Execute())
	must(api.JobsAPI.JobsRun(ctx, id).Execute())

	claim := wheelsched.NewClaimRequest()
	claim.SetWaitS(30)
	claimed := must(api.ClaimsAPI.ClaimsClaimQueue(ctx, queue).ClaimRequest(*claim).Execute()).Jobs[0]
	completion := wheelsched.NewCompletion("succeeded")
	completion.SetResult(claimed.Payload)
	must(api.AttemptsAPI.AttemptsComplete(ctx, claimed.LeaseToken).Completion(*completion).Execute())

	must(api.JobsAPI.JobsCreate(ctx).JobCreate(*wheelsched.NewJobCreate(queue)).Execute())
	plain := must(api.ClaimsAPI.ClaimsClaimQueue(ctx, queue).ClaimRequest(*claim).Execute()).Jobs[0]
	completion = wheelsched.NewCompletion("succeeded")
	completion.SetError(json.RawMessage(`{"type": "ResultRefused"}`))
	must(api.AttemptsAPI.AttemptsComplete(ctx, plain.LeaseToken).Completion(*completion).Execute())

	schedule := wheelsched.NewScheduleCreate(queue, *wheelsched.NewJobTemplate(queue))
	schedule.SetEveryS(3600)
	must(api.SchedulesAPI.SchedulesCreate(ctx).ScheduleCreate(*schedule).Execute())

	return map[string]any{"postponed": postponed, "plain": plain.JobId, "cluster": must(api.ClusterAPI.ClusterGet(ctx).Execute())}
}

func main() {
	configuration := wheelsched.NewConfiguration()
	configuration.Servers = wheelsched.ServerConfigurations{{URL: os.Args[1]}}
	api := wheelsched.NewAPIClient(configuration)
	var commands [][]string
	check(json.Unmarshal([]byte(os.Args[2]), &commands))
	for _, command := range commands {
		switch command[0] {
		case "lifecycle":
			check(json.NewEncoder(os.Stdout).Encode(lifecycle(api, command[1])))
		case "JobPatch":
			patch := wheelsched.NewJobPatch()
			set(patch, command[2], command[3])
			must(api.JobsAPI.JobsPatch(ctx, command[1]).JobPatch(*patch).Execute())
		case "SchedulePatch":
			patch := wheelsched.NewSchedulePatch()
			set(patch, command[2], command[3])
			must(api.SchedulesAPI.SchedulesPatch(ctx, command[1]).SchedulePatch(*patch).Execute())
		case "QueuePatch":
			patch := wheelsched.NewQueuePatch()
			set(patch, command[2], command[3])
			must(api.QueuesAPI.QueuesPatch(ctx, command[1]).QueuePatch(*patch).Execute())
		case "TenantPatch":
			patch := wheelsched.NewTenantPatch()
			set(patch, command[2], command[3])
			must(api.TenantsAPI.TenantsPatch(ctx, command[1]).TenantPatch(*patch).Execute())
		default:
			panic("unknown command " + command[0])
		}
	}
}
