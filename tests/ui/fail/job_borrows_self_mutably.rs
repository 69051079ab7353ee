struct Shop;

impl Shop {
    #[distlock::scheduled(key = "report", every = "1h")]
    async fn report(&mut self) {}
}

fn main() {}
