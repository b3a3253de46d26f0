"""The application that the worker in compose.yaml runs. Replace it with your own."""

from wheelsched.worker import App, Job

app = App()


@app.task("greetings")
def greet(job: Job[str]) -> str:
    return f"hello, {job.payload}"
