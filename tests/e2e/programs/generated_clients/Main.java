import com.fasterxml.jackson.databind.ObjectMapper;
import java.util.Arrays;
import java.util.Map;
import org.openapitools.client.ApiClient;
import org.openapitools.client.api.*;
import org.openapitools.client.model.*;

/** Calls a node through the generated Java client. tests/e2e/test_generated_clients.py describes the commands. */
public class Main {
    static final ApiClient client = new ApiClient();
    static final ObjectMapper json = client.getObjectMapper();

    static <T> T set(T model, String field, String text) throws Exception {
        var setter = Arrays.stream(model.getClass().getMethods()).filter(each -> each.getName().equals("set" + field)).findAny().get();
        setter.invoke(model, json.<Object>readValue(text, json.constructType(setter.getGenericParameterTypes()[0])));
        return model;
    }

    static Map<String, Object> lifecycle(String queue) throws Exception {
        var jobs = new JobsApi(client);
        var claims = new ClaimsApi(client);
        var attempts = new AttemptsApi(client);
        var create = new JobCreate().queue(queue).payload(Map.of("id", 9007199254740993L)).putLabelsItem("task", "send").delayS(600.0);
        String id = jobs.jobsCreate(create, null).getJobId();

        jobs.jobsPatch(id, new JobPatch().delayS(31_000_001.0), null, null);
        Job postponed = jobs.jobsGet(id, null, null);
        jobs.jobsRun(id, null, null);

        var claim = new ClaimRequest().waitS(30.0);
        var succeeded = Completion.OutcomeEnum.SUCCEEDED;
        var claimed = claims.claimsClaimQueue(queue, null, null, claim).getJobs().get(0);
        attempts.attemptsComplete(claimed.getLeaseToken(), new Completion().outcome(succeeded).result(claimed.getPayload()));

        jobs.jobsCreate(new JobCreate().queue(queue), null);
        var plain = claims.claimsClaimQueue(queue, null, null, claim).getJobs().get(0);
        attempts.attemptsComplete(plain.getLeaseToken(), new Completion().outcome(succeeded).error(Map.of("type", "ResultRefused")));

        var schedule = new ScheduleCreate().name(queue).everyS(3600.0).jobTemplate(new JobTemplate().queue(queue));
        new SchedulesApi(client).schedulesCreate(schedule, null);

        return Map.of("postponed", postponed, "plain", plain.getJobId(), "cluster", new ClusterApi(client).clusterGet());
    }

    public static void main(String[] args) throws Exception {
        client.updateBaseUri(args[0]);
        var jobs = new JobsApi(client);
        var schedules = new SchedulesApi(client);
        for (String[] command : json.readValue(args[1], String[][].class)) {
            switch (command[0]) {
                case "lifecycle" -> System.out.println(json.writeValueAsString(lifecycle(command[1])));
                case "JobPatch" -> jobs.jobsPatch(command[1], set(new JobPatch(), command[2], command[3]), null, null);
                case "SchedulePatch" -> schedules.schedulesPatch(command[1], set(new SchedulePatch(), command[2], command[3]), null);
                case "QueuePatch" -> new QueuesApi(client).queuesPatch(command[1], set(new QueuePatch(), command[2], command[3]));
                case "TenantPatch" -> new TenantsApi(client).tenantsPatch(command[1], set(new TenantPatch(), command[2], command[3]));
                default -> throw new IllegalArgumentException("unknown command " + command[0]);
            }
        }
    }
}
